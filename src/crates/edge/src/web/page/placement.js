// The shards of each node and the moves, if placement is set.

const MOVES_SHOWN_MAX = 12;
// For each node. Moving shards are shown beyond that.
const SHARDS_SHOWN_MAX = 64;
// The states of a move, the most urgent first, with the tones of their badges.
const MOVE_TONES = { stuck: "bad", running: "accent", blocked: "warn", waiting: undefined };

// The holders of a shard, or the voters of any other group.
const rowOf = (placement, group) => placement.shards[group] ?? placement.shared;
const isListed = (row, node) => row.holders.includes(node.id) || row.leaving.includes(node.id);
const movesIn = (placement, state) => placement.moves.filter(move => move.state === state);

// The state of a replica that arrives or leaves.
function movement(row, node, group) {
  if (row.leaving.includes(node.id)) return { name: "leaving", text: "leaving" };
  if (!row.arriving.includes(node.id)) return undefined;
  const fetched = replicaOf(node, group)?.fetched_percent ?? null;
  return { name: "arriving", text: fetched === null ? "arriving" : `arriving ${fetched} %` };
}

// The lines of the verdict about moves.
function moveNotes(placement) {
  const note = ([state, tone = "accent"]) => {
    const moves = movesIn(placement, state), reason = moves[0]?.reason;
    const text = `${plural(moves.length, `${state} move`)}${reason ? `: ${reason}` : ""}.`;
    return moves.length > 0 ? [{ tone, text }] : [];
  };
  return Object.entries(MOVE_TONES).flatMap(note);
}

function shardChip(node, { shard, row, moving }) {
  const chip = element("span.chip", moving ? `${shard} ${moving.text}` : shard);
  if (moving) chip.classList.add(moving.name);
  if (row.leader === node.id) chip.classList.add("leader");
  if (row.leader === null) chip.classList.add("bad");
  chip.title = `Shard ${shard}, ${row.leader === null ? "no leader" : `led by node ${row.leader}`}`;
  return chip;
}

function holderRow(placement, node) {
  const held = placement.shards.flatMap((row, shard) =>
    (isListed(row, node) ? [{ shard, row, moving: movement(row, node, shard) }] : []));
  const shown = held.filter((it, n) => n < SHARDS_SHOWN_MAX || it.moving);
  const more = held.length > shown.length ? element("small", `${held.length - shown.length} more`) : [];
  const isUnreachable = !node.summary && node.link_error !== null && node.state !== "unstarted";
  const state = node.state === "voter" ? [] : element("small", node.state);
  return [
    placement.zones[node.id] || NONE,
    element("span", `Node ${node.id} `, isUnreachable ? badge("bad", "down") : state),
    exact(held.length),
    exact(held.filter(it => it.row.leader === node.id).length),
    element("div.chips", shown.map(it => shardChip(node, it)), more),
  ];
}

function moveRow(nodes, { shard, from, to, state, reason }) {
  const names = ids => ids.map(id => `node ${id}`).join(", ") || NONE;
  const copies = nodes.filter(node => to.includes(node.id)).map(node => replicaOf(node, shard));
  const fetched = Math.min(...copies.map(replica => replica?.fetched_percent ?? Infinity));
  const isCopying = state === "running" && fetched < Infinity;
  return [
    shard === null ? "etcd, system" : `shard ${shard}`, names(from), names(to),
    MOVE_TONES[state] ? badge(MOVE_TONES[state], state) : element("small", state),
    isCopying ? element("div", `${fetched} % copied`, bar("accent", fetched / 100)) : reason,
  ];
}

function showMoves(placement, nodes) {
  const byState = Object.keys(MOVE_TONES).map(state => movesIn(placement, state).slice(0, MOVES_SHOWN_MAX));
  const rows = byState.flat().map(move => moveRow(nodes, move));
  const omitted = placement.moves.length - rows.length;
  const more = omitted > 0 ? [element("p", `${exact(omitted)} more: see kvctl placement.`)] : [];
  show("moves", table(["Move", "From", "To", "State", "Details"], rows), ...more);
  byId("moves").hidden = rows.length === 0;
}

function showPlacement({ placement }, nodes) {
  byId("holders").closest("section").hidden = !placement;
  if (!placement) return;
  byId("placement-note").textContent =
    `${plural(placement.replicas, "replica")} of each shard. A filled number marks its leader.` +
    (placement.is_paused ? " Placement is paused." : "");
  const rows = nodes.map(node => holderRow(placement, node)).sort(([a], [b]) => a.localeCompare(b));
  show("holders", table(["Zone", "Node", "Holds", "Leads", "Shards"], rows));
  showMoves(placement, nodes);
}
