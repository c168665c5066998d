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
  disk_stalled: ["bad", "disk stalled", () => "counts in no quorum: its disk is stalled"],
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
  const [tone, title, lines] = verdictOf(status, nodes);
  const insecure = nodes.filter(node => node.summary && metric(node, "server_insecure") > 0);
  const note = node => `Node ${node.id} is insecure: a setting lets hosts without credentials in.`;
  showVerdict(tone, title, [...lines, ...insecure.map(note)]);
}

function verdictOf(status, nodes) {
  const { placement } = status;
  const notesOf = node => problemsOf(node).map(it => ({ ...it, text: `Node ${node.id} ${it.text}.` }));
  const ofNodes = nodes.flatMap(notesOf), notes = [...ofNodes, ...(placement ? moveNotes(placement) : [])];
  const lines = notes.map(note => note.text);
  const own = nodes.find(node => node.id === status.node);
  const leaderless = metric(own, "server_groups_without_leader");
  const remote = placement?.shards.filter(row => !isListed(row, own)) ?? [];
  const groups = [...own.summary.replicas, ...status.keyspaces, ...remote];
  if (leaderless > 0) {
    const isPartial = leaderless < metric(own, "server_groups") + remote.length;
    const lost = remote.filter(row => row.leader === null).length;
    if (lost > 0) lines.push(`Node ${own.id} reaches no leader of ${plural(lost, "shard")} on other nodes.`);
    return ["bad", isPartial ? "Partly unavailable" : "Unavailable", lines];
  }
  if (groups.some(group => isDown(nodes, group.leader))) {
    // Followers keep their leader until the election timeout.
    return ["bad", "Partly unavailable", [...lines, "Some Raft groups wait for a new leader."]];
  }
  if (lines.length > 0) {
    const isChange = notes.every(note => note.tone === "accent");
    const moving = placement?.is_paused ? "Placement paused" : "Moving shards";
    const change = ofNodes.length > 0 ? "Changing members" : moving;
    const [tone, title] = isChange ? ["accent", change] : ["warn", "Degraded"];
    return [tone, title, [...lines, "Every Raft group has a leader."]];
  }
  return ["good", "Healthy", [`${plural(nodes.length, "node")} up. Every Raft group has a leader.`]];
}
