// Computes rates from consecutive summaries of each node.

const WINDOW_MS = 10000;
// The overall latency covers these calls. Others, such as Lock, may wait on purpose.
const KEY_CALLS = /(KV|^Pipeline)\//;

const recent = new Map(); // by node: its summaries of the last WINDOW_MS
const lastSeen = new Map(); // by node: the time of its last summary

const metric = (node, name) => node.summary.totals["distribkv_" + name];
const replicaOf = (node, group) => node.summary?.replicas.find(replica => replica.shard === group);
const sumOf = (nodes, name) => sum(nodes, node => metric(node, name) ?? 0);
// The increase of a metric per second, or NaN before the second summary.
const rateOf = (node, name) => (metric(node, name) - metric(node.earlier, name)) / node.seconds;

// Returns the summary that rates start from, or the current one if there is none since the node's start.
function windowStart({ id, summary }) {
  const start = one => one.totals.process_start_time_seconds;
  const kept = (recent.get(id) ?? []).filter(one => start(one) === start(summary));
  while (kept.length > 1 && summary.uptime_ms - kept[1].uptime_ms >= WINDOW_MS) kept.shift();
  recent.set(id, [...kept, summary]);
  return kept[0] ?? summary;
}

function withRates(node) {
  if (!node.summary) return node;
  lastSeen.set(node.id, new Date());
  const now = node.summary, before = windowStart(node);
  const seconds = (now.uptime_ms - before.uptime_ms) / 1000;
  const rate = (value, earlier = 0) => (seconds > 0 ? (value - earlier) / seconds : 0);
  const rates = (histogram, earlier) => histogram.buckets.map((size, n) => rate(size, earlier?.buckets[n]));
  const calls = Object.entries(now.calls).map(([name, call]) => {
    const buckets = rates(call.latency, before.calls[name]?.latency);
    const errors = rate(call.errors, before.calls[name]?.errors), total = sum(call.latency.buckets);
    return { name, errors, total, rate: sum(buckets), buckets: call.is_stream ? [] : buckets };
  });
  const cpu = (now.totals.process_cpu_seconds_total - before.totals.process_cpu_seconds_total) / seconds;
  const fsync = rates(now.fsync, before.fsync);
  return { ...node, calls, fsync, seconds, earlier: { summary: before }, cpuPercent: cpu / 1e4 };
}

// Adds up the calls of these nodes: all, or those of one method.
function traffic(nodes, name) {
  const calls = nodes.flatMap(node => node.calls).filter(call => !name || call.name === name);
  const buckets = [];
  const timed = calls.filter(call => name || KEY_CALLS.test(call.name));
  timed.forEach(call => call.buckets.forEach((size, n) => (buckets[n] = (buckets[n] ?? 0) + size)));
  const rate = of => (nodes.some(node => node.seconds > 0) ? sum(calls, of) : NaN);
  return {
    rate: rate(call => call.rate),
    errors: rate(call => call.errors),
    total: sum(calls, call => call.total),
    p50: quantile(buckets, 0.5),
    p99: quantile(buckets, 0.99),
  };
}
