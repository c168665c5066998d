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

function groupRow(status, nodes, group) {
  const replicas = nodes.map(node => replicaOf(node, group));
  const newest = maxBy(replicas.filter(Boolean), replica => replica.applied);
  const states = nodes.map((node, n) => replicaState(node, replicas[n], newest));
  // A node that is down affects all groups alike, so it unfolds only those that it led.
  const hasProblem = isDown(nodes, newest.leader) ||
    states.some(({ tone }, n) => replicas[n] && ["warn", "bad"].includes(tone));
  const cells = [
    ["etcd", "system"][group - status.shards] ?? `shard ${group}`,
    count(newest.keys), bytes(newest.bytes), exact(newest.term), exact(newest.applied),
    ...states.map(({ tone, text }) => (tone ? badge(tone, text) : element("small", text))),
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
  const heads = ["Group", "Keys", "Size", "Term", "Applied", ...nodes.map(node => `Node ${node.id}`)];
  showFoldingTable("groups", { heads, rows, foldedNoun: "empty group", emptyText: "No data to list." });
}
