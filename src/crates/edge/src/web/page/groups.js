// The table of Raft groups and their replicas.

// Nodes report at slightly different times, so a smaller difference between replicas means nothing.
const LAG_ENTRIES_MIN = 5000;

// The text for a replica, and the tone of its badge if it has one.
function replicaState(node, replica, newest) {
  if (node.state === "unstarted") return { text: NONE };
  if (!node.summary && node.link_error !== null) return { tone: "bad", text: "down" };
  const leader = { tone: "accent", text: "leader" };
  if (!replica) return newest.is_serving && newest.leader === node.id ? leader : { text: NONE };
  // A joining node is expected to be behind.
  const behind = text => ({ tone: node.state in CHANGES ? undefined : "warn", text });
  if (replica.fetched_percent !== null) return behind(`fetching ${replica.fetched_percent} %`);
  if (replica.role === "leader") return replica.is_serving ? leader : { tone: "bad", text: "no quorum" };
  if (!["follower", "learner"].includes(replica.role)) return { tone: "warn", text: replica.role };
  if (!replica.is_serving) return { tone: "warn", text: "no leader" };
  const lag = newest.applied - replica.applied;
  return lag >= LAG_ENTRIES_MIN ? behind(`${count(lag)} behind`) : { text: replica.role };
}

// With placement, a replica may be absent, moving or without a vote by design. A non-voter of a shared group
// is listed only with a problem.
function placedState(placement, node, group, newest) {
  const row = rowOf(placement, group), replica = replicaOf(node, group);
  const state = replicaState(node, replica, newest);
  if (!isListed(row, node)) return row === placement.shared && replica && state.tone ? state : {};
  const isNotable = ["leader", "down", "no quorum", "damaged"].includes(state.text);
  return (!isNotable && movement(row, node, group)) || state;
}

const stateLabel = ({ tone, text }) => (tone ? badge(tone, text) : element("small", text));

// One cell for all replicas, because a column for each of 16 nodes would be mostly empty.
function replicaList(nodes, states) {
  const label = ({ tone, text }, n) => (text ? stateLabel({ tone, text: `${nodes[n].id}: ${text}` }) : []);
  return element("div.chips", states.flatMap(label));
}

function groupRow(status, nodes, group) {
  const replicas = nodes.map(node => replicaOf(node, group));
  const newest = maxBy(replicas.filter(Boolean), replica => replica.applied);
  const states = nodes.map((node, n) => (status.placement
    ? placedState(status.placement, node, group, newest)
    : replicaState(node, replicas[n], newest)));
  // A node that is down affects all groups alike, so it unfolds only those that it led.
  const hasProblem = isDown(nodes, newest.leader) ||
    states.some(({ tone }, n) => replicas[n] && ["warn", "bad"].includes(tone));
  const cells = [
    ["etcd", "system"][group - status.shards] ?? `shard ${group}`,
    count(newest.keys), bytes(newest.bytes), exact(newest.term), exact(newest.applied),
    ...(status.placement ? [replicaList(nodes, states)] : states.map(stateLabel)),
  ];
  return { cells, isFolded: newest.keys === 0 && newest.bytes === 0 && !hasProblem };
}

function showGroups(status, nodes) {
  const listed = nodes.flatMap(node => node.summary?.replicas ?? []).map(replica => replica.shard);
  const groups = [...new Set(listed)].sort((a, b) => a - b);
  const shards = groups.filter(group => group < status.shards);
  const rows = [...groups.slice(shards.length), ...shards].map(group => groupRow(status, nodes, group));
  const omission = ` ${shards.length} shards are listed: the first ones, and others with a problem.`;
  byId("groups-note").textContent =
    `The etcd keyspace, the system group, and ${plural(status.shards, "shard")} of the native API.` +
    (shards.length < status.shards ? omission : "");
  const replicaHeads = status.placement ? ["Nodes"] : nodes.map(node => `Node ${node.id}`);
  const heads = ["Group", "Keys", "Size", "Term", "Applied", ...replicaHeads];
  showFoldingTable("groups", { heads, rows, foldedNoun: "empty group", emptyText: "No data to list." });
}
