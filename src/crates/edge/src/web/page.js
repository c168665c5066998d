// Polls status.json and draws the page. Data enters the document only as text nodes.
"use strict";

const POLL_MS = 2000;
const TIMEOUT_MS = 6000;
const WINDOW_MS = 10000;
const CHART_POINTS_MAX = 90;
// Nodes report at slightly different times, so a smaller difference between replicas means nothing.
const CHANGES = {
  joining: "is joining: it votes when it has all data",
  promoting: "is becoming a voter",
  leaving: "is leaving the cluster",
};
// For each problem that a node reports: its tone, its badge, and its text for a count.
const PROBLEMS = {
  no_leader: ["bad", "no leader", n => `reaches no leader of ${plural(n, "Raft group")}`],
  disk_full: ["bad", "disk full", () => "refuses writes: its disk is full"],
  alarm: ["bad", "alarm", () => "refuses writes of the etcd API: there is a NOSPACE alarm"],
  damaged: ["warn", "repairing", n => `is repairing ${plural(n, "damaged replica")}`],
  recovering: ["warn", "recovering", n => `is recovering ${plural(n, "replica")}`],
  no_vote: ["warn", "no vote", n => `has no vote in ${plural(n, "Raft group")}`],
  fetching: ["warn", "fetching", n => `is fetching the data of ${plural(n, "replica")}`],
  lagging: ["warn", "lagging", n => `has ${plural(n, "lagging replica")}`],
  refused_link: ["warn", "link refused", n => `has ${plural(n, "refused link")}: see its log`],
};
// A change of members implies these.
const PART_OF_CHANGE = ["no_vote", "fetching", "lagging"];
const LAG_ENTRIES_MIN = 5000;
const CERTIFICATE_DAYS_MIN = 30;
// The overall latency covers these calls. Others, such as Lock, may wait on purpose.
const KEY_CALLS = /(KV|^Pipeline)\//;
const NONE = "–";

const recent = new Map(); // by node: its summaries of the last WINDOW_MS
const lastSeen = new Map(); // by node: the time of its last summary
const chartPoints = [];
let lastAnswer = null;
let isPaused = false;

// ---- numbers ----

const sum = (items, of = item => item) => items.reduce((total, item) => total + of(item), 0);
const rounded = value => String(value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

function scaled(value, step, units) {
  if (!Number.isFinite(value)) return NONE;
  let unit = 0;
  for (; value >= step - 0.5 && unit < units.length - 1; unit++) value /= step;
  return rounded(value) + units[unit];
}

const count = value => scaled(Math.round(value * 10) / 10, 1000, ["", " k", " M", " G"]);
const bytes = value => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
const micros = value => scaled(value, 1000, [" µs", " ms", " s"]);
const exact = value => value?.toLocaleString("en") ?? NONE;
const plural = (number, noun) => `${exact(number)} ${noun}${number === 1 ? "" : "s"}`;

function age(ms) {
  const units = [[864e5, "d"], [36e5, "h"], [6e4, "min"]];
  const [size, unit] = units.find(([size]) => ms >= 2 * size) ?? [1e3, "s"];
  return `${Math.floor(ms / size)} ${unit}`;
}

// Bucket n has the durations from 2^(n-1) to 2^n microseconds.
function quantile(buckets, share) {
  let rank = share * sum(buckets);
  for (const [n, size] of buckets.entries()) {
    if (size > 0 && rank <= size) return 2 ** (n - 1) * (1 + rank / size);
    rank -= size;
  }
  return NaN;
}

// ---- rates ----

const metric = (node, name) => node.summary.totals["distribkv_" + name];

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
  return { ...node, calls, fsync, hasRates: seconds > 0, cpuPercent: cpu / 1e4 };
}

// Adds up the calls of these nodes: all, or those of one method.
function traffic(nodes, name) {
  const calls = nodes.flatMap(node => node.calls).filter(call => !name || call.name === name);
  const buckets = [];
  const timed = calls.filter(call => name || KEY_CALLS.test(call.name));
  timed.forEach(call => call.buckets.forEach((size, n) => (buckets[n] = (buckets[n] ?? 0) + size)));
  const rate = of => (nodes.some(node => node.hasRates) ? sum(calls, of) : NaN);
  return {
    rate: rate(call => call.rate),
    errors: rate(call => call.errors),
    total: sum(calls, call => call.total),
    p50: quantile(buckets, 0.5),
    p99: quantile(buckets, 0.99),
  };
}

// ---- problems ----

// The problems of a node, the worst first.
function problemsOf(node) {
  if (node.state === "unstarted") {
    return [{ tone: "warn", state: "not started", text: "was added, and has not started" }];
  }
  if (!node.summary) {
    const silent = "does not report: it is stalled, starting, or of an older version";
    return node.link_error === null
      ? [{ tone: "warn", state: "no report", text: silent }]
      : [{ tone: "bad", state: "down", text: `is unreachable: ${node.link_error}` }];
  }
  const reported = node.problems.map(({ name, count }) => {
    const [tone, state, text] = PROBLEMS[name];
    return [!(node.state in CHANGES && PART_OF_CHANGE.includes(name)), tone, state, text(count)];
  });
  const pending = metric(node, "disk_wal_oldest_pending_seconds");
  const days = (metric(node, "tls_certificate_expiry_timestamp_seconds") / 1e3 - Date.now()) / 864e5;
  const expiry = days < 0 ? "has expired" : `expires within ${plural(Math.ceil(days), "day")}`;
  return [
    ...reported,
    [pending > 1e6, "warn", "slow disk", `has waited ${micros(pending)} for a write of its log`],
    [days < CERTIFICATE_DAYS_MIN, "warn", "certificate", `has a certificate that ${expiry}`],
    [node.state in CHANGES, "accent", node.state, CHANGES[node.state]],
  ].filter(([applies]) => applies).map(([, tone, state, text]) => ({ tone, state, text }));
}

// ---- elements ----

const byId = id => document.getElementById(id);

// `spec` is a tag with optional classes: "span.badge.good".
function element(spec, ...children) {
  const [tag, ...classes] = spec.split(".");
  const made = document.createElement(tag);
  made.classList.add(...classes);
  made.append(...children.flat());
  return made;
}

const badge = (tone, text) => element(`span.badge.${tone}`, text);

// Keeps unchanged children, so that selections survive and screen readers do not repeat them.
function show(id, ...children) {
  const old = byId(id).childNodes;
  const isSame = old.length === children.length && children.every((child, n) => child.isEqualNode(old[n]));
  if (!isSame) byId(id).replaceChildren(...children);
}

function table(heads, rows) {
  const row = (tag, cells) => element("tr", cells.map(cell => element(tag, cell)));
  const body = element("tbody", rows.map(cells => row("td", cells)));
  return element("table", element("thead", row("th", heads)), body);
}

function chart(field) {
  const shape = (tag, attributes) => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
    Object.entries(attributes).forEach(([name, value]) => made.setAttribute(name, value));
    return made;
  };
  const values = chartPoints.map(point => point[field] || 0), peak = Math.max(0, ...values) || 1;
  const points = values.map((value, n) => `${n / (values.length - 1)},${1 - value / peak}`).join(" ");
  const svg = shape("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none", "aria-hidden": "true" });
  if (values.length > 1) {
    svg.append(shape("polygon", { points: `0,1 ${points} 1,1` }), shape("polyline", { points }));
  }
  return svg;
}

// ---- sections ----

function showVerdict(tone, title, lines) {
  byId("verdict").className = tone;
  show("verdict", element("strong", title), element("ul", lines.map(line => element("li", line))));
  document.title = `${title} · distribKV`;
}

function showHealth(status, nodes) {
  const lines = nodes.flatMap(node => problemsOf(node).map(problem => `Node ${node.id} ${problem.text}.`));
  const own = nodes.find(node => node.id === status.node);
  const leaderless = metric(own, "server_groups_without_leader");
  const isDown = id => nodes.some(node => node.id === id && node.link_error !== null);
  if (leaderless > 0) {
    const isPartial = leaderless < metric(own, "server_groups");
    showVerdict("bad", isPartial ? "Partly unavailable" : "Unavailable", lines);
  } else if (own.summary.replicas.some(replica => isDown(replica.leader))) {
    // Followers keep their leader until the election timeout.
    showVerdict("bad", "Partly unavailable", [...lines, "Some shards wait for a new leader."]);
  } else if (lines.length > 0) {
    const isChange = nodes.flatMap(problemsOf).every(problem => problem.tone === "accent");
    showVerdict("warn", isChange ? "Changing members" : "Degraded", [...lines, "Every shard has a leader."]);
  } else {
    showVerdict("good", "Healthy", [`${plural(nodes.length, "node")} up. Every shard has a leader.`]);
  }
}

function showTiles(reporting) {
  const largest = name => Math.max(...reporting.map(node => metric(node, name) ?? 0));
  const now = { ...traffic(reporting), keys: largest("store_keys"), at: Date.now() };
  if (!Number.isNaN(now.rate)) chartPoints.push(now);
  if (chartPoints.length > CHART_POINTS_MAX) chartPoints.shift();
  const span = age(now.at - chartPoints[0]?.at);
  const peak = field => chartPoints.length < 2 ? "measuring…"
    : `peak ${count(Math.max(...chartPoints.map(point => point[field])))} in ${span}`;
  const tile = (title, field, format, note) => {
    const value = element("b", format(now[field]));
    return element("article", element("p", title), value, chart(field), element("p", note));
  };
  show(
    "tiles",
    tile("Requests/s", "rate", count, peak("rate")),
    tile("Errors/s", "errors", count, peak("errors")),
    tile("Latency p99", "p99", micros, `median ${micros(now.p50)}`),
    tile("Keys", "keys", count, `${bytes(largest("store_size_bytes"))} of data`),
  );
}

function nodeCard(node) {
  const up = { tone: "good", state: node.state === "learner" ? "learner" : "up" };
  const [{ tone, state, text } = up] = problemsOf(node);
  const place = node.name && node.name !== `node-${node.id}` ? `${node.name} · ${node.address}` : node.address;
  const card = element(`article.${tone}`, element("h3", `Node ${node.id}`, badge(tone, state)));
  if (!node.summary) {
    const seen = lastSeen.get(node.id);
    card.append(element("p", place), element("p.reason", `It ${text}.`));
    if (seen) card.append(element("p", `Last report at ${seen.toLocaleTimeString()}.`));
    return card;
  }
  const { rate, p99 } = traffic([node]), { version, uptime_ms, totals } = node.summary;
  const facts = Object.entries({
    "Leads": `${metric(node, "server_groups_led")} of ${metric(node, "server_groups")}`,
    "Requests/s": count(rate),
    "Latency p99": micros(p99),
    "Connections": exact(metric(node, "network_client_connections")),
    "CPU": scaled(Math.round(node.cpuPercent), Infinity, [" %"]),
    "Memory": bytes(totals.process_resident_memory_bytes),
    "Log": bytes(metric(node, "disk_wal_size_bytes")),
    "Tables": bytes(metric(node, "table_size_bytes")),
    "Fsync p99": micros(quantile(node.fsync, 0.99)),
  });
  const free = metric(node, "disk_free_bytes"), size = metric(node, "disk_size_bytes");
  const used = element(`div.${metric(node, "disk_full") ? "bad" : free < size / 10 ? "warn" : "accent"}`);
  used.style.width = `${100 * (1 - free / size) || 0}%`;
  card.append(
    element("p", `${place} · v${version} · up ${age(uptime_ms)}`),
    element("dl", facts.map(([name, value]) => element("div", element("dt", name), element("dd", value)))),
    element("div.bar", used),
    element("p", `Disk: ${bytes(free)} free of ${bytes(size)}`),
  );
  return card;
}

function showCalls(reporting) {
  const names = [...new Set(reporting.flatMap(node => node.calls.map(call => call.name)))];
  const rows = names.sort((a, b) => a.localeCompare(b)).map(name => {
    const { rate, errors, p50, p99, total } = traffic(reporting, name), [service, method] = name.split("/");
    const failed = errors > 0 ? badge("bad", count(errors)) : count(errors);
    const breakable = service.split(/(?=\.)/).flatMap(part => [part, element("wbr")]);
    const title = [method, " ", element("small", breakable)];
    return [title, count(rate), failed, micros(p50), micros(p99), exact(total)];
  });
  const heads = ["Call", "Calls/s", "Errors/s", "Median", "p99", "Since start"];
  show("calls", rows.length > 0 ? table(heads, rows) : element("p", "No requests yet."));
}

function replicaCell(node, replica, newest) {
  if (!node.summary && node.link_error !== null) return badge("bad", "down");
  if (!replica && newest.is_serving && newest.leader === node.id) return badge("accent", "leader");
  if (!replica) return NONE;
  if (replica.fetched_percent !== null) return badge("warn", `fetching ${replica.fetched_percent} %`);
  if (replica.role === "leader" && !replica.is_serving) return badge("bad", "no quorum");
  if (replica.role === "leader") return badge("accent", "leader");
  if (!["follower", "learner"].includes(replica.role)) return badge("warn", replica.role);
  if (!replica.is_serving) return badge("warn", "no leader");
  const lag = newest.applied - replica.applied;
  return lag >= LAG_ENTRIES_MIN ? badge("warn", `${count(lag)} behind`) : element("small", replica.role);
}

function showShards(status, nodes) {
  const listed = nodes.map(node => new Map(node.summary?.replicas.map(replica => [replica.shard, replica])));
  const shards = [...new Set(listed.flatMap(replicas => [...replicas.keys()]))].sort((a, b) => a - b);
  const rows = shards.map(shard => {
    const replicas = listed.map(replicas => replicas.get(shard));
    const newest = replicas.filter(Boolean).reduce((a, b) => (b.applied > a.applied ? b : a));
    return [
      ["etcd", "system"][shard - status.shards] ?? shard,
      count(newest.keys), bytes(newest.bytes), exact(newest.term), exact(newest.applied),
      ...nodes.map((node, n) => replicaCell(node, replicas[n], newest)),
    ];
  });
  const shown = shards.filter(shard => shard < status.shards).length;
  byId("shards-note").textContent =
    `${plural(status.shards, "hashed shard")}, and the Raft groups of the etcd keyspace and of users and roles.` +
    (shown < status.shards ? ` ${shown} shards are listed: the first ones, and others with a problem.` : "");
  const heads = ["Shard", "Keys", "Size", "Term", "Applied", ...nodes.map(node => `Node ${node.id}`)];
  show("shards", table(heads, rows));
}

function showRepairs(reporting) {
  const names =
    ["damages_found_total", "damages_repaired_total", "replicas_recovering", "table_fetches_total"];
  const affected = reporting.filter(node => names.some(name => metric(node, name) > 0));
  const rows = affected.map(node => [node.id, ...names.map(name => exact(metric(node, name)))]);
  const heads = ["Node", "Found", "Repaired", "Recovering", "Fetched"];
  show("repairs", rows.length > 0 ? table(heads, rows) : element("p", "No reporting node has found damage."));
}

function showStatus(status) {
  const nodes = status.nodes.map(withRates), reporting = nodes.filter(node => node.summary);
  lastAnswer = { node: status.node, time: new Date().toLocaleTimeString() };
  byId("origin").textContent =
    `Cluster ${status.cluster}, seen from node ${status.node} at ${lastAnswer.time}`;
  showHealth(status, nodes);
  showTiles(reporting);
  show("nodes", ...nodes.map(nodeCard));
  showCalls(reporting);
  showShards(status, nodes);
  showRepairs(reporting);
  Object.assign(document.querySelector("main"), { hidden: false, className: "" });
}

function showFailure({ title, reason }) {
  const outdated = lastAnswer ? [`The values below are from ${lastAnswer.time}.`] : [];
  const name = lastAnswer ? `Node ${lastAnswer.node}` : "This node";
  showVerdict("bad", `${name} ${title}`, [reason, ...outdated]);
  document.querySelector("main").className = "stale";
}

// ---- polling ----

async function load() {
  try {
    // fetch refuses a relative URL if the address of the page contains a password.
    const url = new URL("status.json", location.origin + location.pathname);
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.ok) return { status: await response.json() };
    return { title: `answers with status ${response.status}`, reason: (await response.text()).slice(0, 300) };
  } catch {
    const reason = "This page gets its data from that node, and keeps trying. Other nodes serve it too.";
    return { title: "is unreachable", reason };
  }
}

async function poll() {
  try {
    if (isPaused) return;
    const answer = await load();
    if (answer.status) showStatus(answer.status);
    else showFailure(answer);
  } finally {
    setTimeout(poll, POLL_MS);
  }
}

byId("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
});
poll();
