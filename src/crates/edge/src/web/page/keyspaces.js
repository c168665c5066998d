// The cards of the keyspace `etcd` and of the native API, if they are in use. The one with more keys leads.

const QUOTA_WARN_SHARE = 0.8;
const QUOTA_BAD_SHARE = 0.95;
// By the number of the stage.
const MIRROR_STAGES = [null, "loading", "following", "fencing", "sealed", "fenced"];
const MIRROR_LAG_WARN_MICROS = 5e6;

const revisionOf = node => metric(node, "mvcc_current_revision");

// A node without a quota reports the size that its disk allows: see `Readings::add_etcd_names`.
function sizeLimitOf(node) {
  const { totals } = node.summary;
  const room = Math.max(0, metric(node, "disk_free_bytes") - metric(node, "disk_watermark_bytes"));
  const size = totals.etcd_server_quota_backend_bytes ?? Infinity;
  return { size, isQuota: size !== totals.etcd_mvcc_db_total_size_in_bytes + room };
}

// The state of each etcd keyspace, according to its newest replica.
function etcdKeyspaces(status, reporting) {
  const group = status.shards;
  const holders = reporting.filter(node => replicaOf(node, group));
  if (holders.length === 0) return [];
  const node = maxBy(holders, node => replicaOf(node, group).applied);
  const replica = replicaOf(node, group);
  // A node that catches up skips many revisions, so the rate is that of the node that was ahead before.
  const measured = holders.filter(node => node.seconds > 0);
  const ahead = maxBy(measured.length > 0 ? measured : holders, node => revisionOf(node.earlier));
  const serving = holders.map(node => replicaOf(node, group)).filter(it => it.is_serving);
  return [{
    name: "etcd keyspace",
    leader: serving.map(it => it.leader).find(id => !isDown(status.nodes, id)),
    keys: replica.keys,
    size: replica.bytes,
    limit: maxBy(holders.map(sizeLimitOf), limit => -limit.size),
    hasAlarm: node.problems.some(problem => problem.name === "alarm"),
    revision: revisionOf(node),
    revisionRate: rateOf(ahead, "mvcc_current_revision"),
    compacted: metric(node, "mvcc_compact_revision"),
    leases: metric(node, "mvcc_leases"),
    watchers: sumOf(holders, "mvcc_watchers"),
    slowWatchers: sumOf(holders, "mvcc_slow_watchers"),
    mirror: {
      stage: metric(node, "mirror_stage"),
      lag_micros: metric(node, "mirror_lag_seconds"),
      is_switching: metric(node, "mirror_switching") > 0,
    },
  }];
}

// The badge of a mirror or of a fenced source, if the keyspace is one.
function mirrorStates({ stage, lag_micros, is_switching }) {
  const name = MIRROR_STAGES[stage];
  if (!name) return [];
  if (name === "fenced") return [{ tone: "accent", text: name }];
  const isLate = name === "following" && lag_micros > MIRROR_LAG_WARN_MICROS;
  const lag = lag_micros > 0 ? `, ${age(lag_micros / 1000)} behind` : "";
  return [{ tone: isLate || is_switching ? "warn" : "accent", text: `mirror: ${name}${lag}` }];
}

const quotaTone = (share, hasAlarm) =>
  (hasAlarm || share >= QUOTA_BAD_SHARE ? "bad" : share >= QUOTA_WARN_SHARE ? "warn" : "accent");

function sizeGauge({ size, limit, hasAlarm }) {
  const used = element("b", bytes(size));
  if (limit.size === Infinity) return [element("p", used, " in use")];
  const share = size / limit.size;
  const text = limit.isQuota
    ? ` of the ${bytes(limit.size)} quota in use (${percent(share)})`
    : ` in use. No quota: the disk allows ${bytes(limit.size)}`;
  return [bar(quotaTone(share, hasAlarm), share), element("p", used, text)];
}

function keyspaceCard(keyspace) {
  const { name, leader, revision, revisionRate, compacted, slowWatchers } = keyspace;
  const alarm = keyspace.hasAlarm ? badge("bad", "NOSPACE") : [];
  const led = leader ? element("small", `led by node ${leader}`) : badge("bad", "no leader");
  const history = `${plural(revision - Math.max(compacted, 1), "revision")} kept`;
  const facts = factList([
    ["Keys", exact(keyspace.keys)],
    ["Revision", exact(revision), Number.isNaN(revisionRate) ? "measuring…" : `+${count(revisionRate)}/s`],
    ["Compacted", compacted > 0 ? exact(compacted) : "never", history],
    ["Watchers", exact(keyspace.watchers), slowWatchers > 0 && `${exact(slowWatchers)} slow`],
    ["Leases", exact(keyspace.leases)],
  ]);
  const header = element("header", element("h2", name), alarm, led);
  const mirror = mirrorStates(keyspace.mirror).map(({ tone, text }) => element("p", badge(tone, text)));
  return element("article", header, mirror, facts, sizeGauge(keyspace));
}

// A summary may omit hashed shards. So this subtracts all other groups from the totals.
function nativeUsage(status, node) {
  const others = node.summary.replicas.filter(replica => replica.shard >= status.shards);
  const total = name => metric(node, name) - (metric(node, `${name}{group="keyspaces"}`) ?? 0);
  return {
    keys: total("store_keys") - sum(others, replica => replica.keys),
    size: total("store_size_bytes") - sum(others, replica => replica.bytes),
  };
}

// With placement, no node has all keys. A listed shard counts with its newest replica, so that it needs no
// leader. The others count in the totals of their leaders.
function placedUsage(status, reporting) {
  const listed = reporting.flatMap(node => node.summary.replicas).filter(it => it.shard < status.shards);
  const led = listed.filter(replica => replica.role === "leader" && replica.is_serving);
  const first = listed.filter(replica => replica.shard < status.placement.shards_listed);
  const newest = new Map(first.sort((a, b) => a.applied - b.applied).map(it => [it.shard, it]));
  const total = (name, of) => sum([...newest.values()], of) +
    sumOf(reporting, `${name}{group="hashed"}`) - sum(led.filter(it => newest.has(it.shard)), of);
  return {
    keys: total("store_led_keys", replica => replica.keys),
    size: total("store_led_size_bytes", replica => replica.bytes),
  };
}

function nativeCard({ keys, size }, shards) {
  const facts = factList([["Keys", exact(keys)], ["Size", bytes(size)], ["Shards", exact(shards)]]);
  return element("article", element("header", element("h2", "Native API")), facts);
}

function showKeyspaces(status, reporting) {
  const native = status.placement ? placedUsage(status, reporting)
    : maxBy(reporting.map(node => nativeUsage(status, node)), usage => usage.keys);
  const all = etcdKeyspaces(status, reporting);
  const isUsed = it => it.revision > 1 || it.watchers > 0 || it.leases > 0 || it.mirror.stage > 0;
  const cards = all.filter(isUsed).map(keyspaceCard);
  if (native.keys > sum(all, it => it.keys)) cards.unshift(nativeCard(native, status.shards));
  else if (native.keys > 0) cards.push(nativeCard(native, status.shards));
  show("keyspaces", ...(cards.length + status.keyspaces.length > 0 ? cards : all.map(keyspaceCard)));
}
