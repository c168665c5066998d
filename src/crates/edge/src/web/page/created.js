// The table of created keyspaces, as the serving node sees them. Only operators get their list.

const CREATED_ROWS_MAX = 20;
// A restore raises the revision by more than this, without any write.
const REVISION_JUMP = 2 ** 39;
// The tones of badges, the most urgent last.
const URGENCY = ["good", "accent", "warn", "bad"];

const revisionsAt = new WeakMap(); // by summary of the serving node: the revision of each keyspace
let createdKeyspaces = [];

// The badges of a keyspace, the most urgent first.
function statesOf({ state, leader, has_alarm, port_error, share, mirror }) {
  const states = [
    [leader === null, "bad", "no leader"],
    [has_alarm, "bad", "NOSPACE"],
    [port_error !== null, "bad", "port failed"],
    [share >= QUOTA_WARN_SHARE && !has_alarm, "warn", "near quota"],
    ...mirrorStates(mirror).map(({ tone, text }) => [true, tone, text]),
    [state !== "serving", "accent", state],
  ].filter(([applies]) => applies).map(([, tone, text]) => ({ tone, text }));
  return states.length > 0 ? states : [{ tone: "good", text: state }];
}

function describeCreated(status, own, reported) {
  const writes = reported.revision - revisionsAt.get(own.earlier.summary)?.get(reported.name);
  const keyspace = {
    ...reported,
    leader: isDown(status.nodes, reported.leader) ? null : reported.leader,
    share: reported.quota_bytes > 0 ? reported.bytes / reported.quota_bytes : 0,
    writeRate: writes >= 0 && writes < REVISION_JUMP ? writes / own.seconds : NaN,
  };
  const states = statesOf(keyspace);
  return { ...keyspace, states, urgency: URGENCY.indexOf(states[0].tone) };
}

function createdRow(keyspace) {
  const { name, states, leader, keys, quota_bytes, share, writeRate, bound_port, port_error } = keyspace;
  const gauge = bar(quotaTone(share, keyspace.has_alarm), share);
  const quota = quota_bytes > 0 ? [element("small", ` of ${bytes(quota_bytes)}`), gauge] : [];
  return [
    name,
    states.flatMap(({ tone, text }) => [tone === "good" ? element("small", text) : badge(tone, text), " "]),
    leader === null ? NONE : `node ${leader}`,
    exact(keys),
    [bytes(keyspace.bytes), ...quota],
    count(writeRate),
    port_error === null ? bound_port ?? NONE : element("small.bad", port_error),
  ];
}

function showCreatedRows() {
  const filter = byId("created-filter").value.trim().toLowerCase(), order = byId("created-order").value;
  const textsOf = it => [it.name, String(it.bound_port ?? ""), ...it.states.map(state => state.text)];
  const found = createdKeyspaces.filter(it => textsOf(it).some(text => text.toLowerCase().includes(filter)));
  // The sort is stable, so equal rows stay in the order of their names.
  found.sort((a, b) => (b[order] || 0) - (a[order] || 0));
  const rows = found.slice(0, CREATED_ROWS_MAX).map(createdRow);
  const heads = ["Keyspace", "State", "Leader", "Keys", "Size", "Writes/s", "Port"];
  const parts = [rows.length > 0 ? table(heads, rows) : element("p", "No keyspace matches the filter.")];
  if (found.length > rows.length) {
    parts.push(element("p", `${exact(found.length - rows.length)} more. Use the filter to find them.`));
  }
  show("created", ...parts);
}

function showCreated(status, nodes) {
  const own = nodes.find(node => node.id === status.node), all = status.keyspaces;
  revisionsAt.set(own.summary, new Map(all.map(it => [it.name, it.revision])));
  createdKeyspaces = all.map(keyspace => describeCreated(status, own, keyspace));
  const problems = createdKeyspaces.filter(it => it.urgency >= URGENCY.indexOf("warn")).length;
  byId("created-note").textContent =
    `${plural(all.length, "keyspace")} besides etcd, ${problems > 0 ? exact(problems) : "none"} with a ` +
    `problem. ${plural(sum(all, it => it.keys), "key")} in ${bytes(sum(all, it => it.bytes))}.`;
  byId("created-controls").hidden = all.length <= CREATED_ROWS_MAX && byId("created-filter").value === "";
  byId("created").closest("section").hidden = all.length === 0;
  showCreatedRows();
}

byId("created-controls").addEventListener("input", showCreatedRows);
