// The problems of each node, and the verdict on the cluster.

const CHANGES = {
  joining: "is joining: it votes when it has all data",
  promoting: "is becoming a voter",
  leaving: "is leaving the cluster",
};
// For each problem that a node reports: its tone, its badge, and its text for a count.
const PROBLEMS = {
  no_leader: ["bad", "no leader", n => `reaches no leader of ${plural(n, "Raft group")}`],
  disk_full: ["bad", "disk full", () => "refuses writes: its disk is full"],
  alarm: ["bad", "alarm", n => `has a NOSPACE alarm, which stops the writes of ${plural(n, "keyspace")}`],
  damaged: ["warn", "repairing", n => `is repairing ${plural(n, "damaged replica")}`],
  recovering: ["warn", "recovering", n => `is recovering ${plural(n, "replica")}`],
  no_vote: ["warn", "no vote", n => `has no vote in ${plural(n, "Raft group")}`],
  fetching: ["warn", "fetching", n => `is fetching the data of ${plural(n, "replica")}`],
  lagging: ["warn", "lagging", n => `has ${plural(n, "lagging replica")}`],
  refused_link: ["warn", "link refused", n => `has ${plural(n, "refused link")}: see its log`],
  keyspace_unavailable: ["warn", "keyspaces", n => `has ${plural(n, "keyspace")} without a leader or a port`],
  sessions_full: ["bad", "sessions", n => `refuses new sessions in ${plural(n, "shard")}`],
};
// A change of members implies these.
const PART_OF_CHANGE = ["no_vote", "fetching", "lagging"];
const CERTIFICATE_DAYS_MIN = 30;

const isDown = (nodes, id) => nodes.some(node => node.id === id && node.link_error !== null);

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

function showVerdict(tone, title, lines) {
  byId("verdict").className = tone;
  show("verdict", element("strong", title), element("ul", lines.map(line => element("li", line))));
  document.title = `${title} · distribKV`;
}

function showHealth(status, nodes) {
  const lines = nodes.flatMap(node => problemsOf(node).map(problem => `Node ${node.id} ${problem.text}.`));
  const own = nodes.find(node => node.id === status.node);
  const leaderless = metric(own, "server_groups_without_leader");
  if (leaderless > 0) {
    const isPartial = leaderless < metric(own, "server_groups");
    showVerdict("bad", isPartial ? "Partly unavailable" : "Unavailable", lines);
  } else if ([...own.summary.replicas, ...status.keyspaces].some(group => isDown(nodes, group.leader))) {
    // Followers keep their leader until the election timeout.
    showVerdict("bad", "Partly unavailable", [...lines, "Some Raft groups wait for a new leader."]);
  } else if (lines.length > 0) {
    const isChange = nodes.flatMap(problemsOf).every(problem => problem.tone === "accent");
    const [tone, title] = isChange ? ["accent", "Changing members"] : ["warn", "Degraded"];
    showVerdict(tone, title, [...lines, "Every Raft group has a leader."]);
  } else {
    const line = `${plural(nodes.length, "node")} up. Every Raft group has a leader.`;
    showVerdict("good", "Healthy", [line]);
  }
}
