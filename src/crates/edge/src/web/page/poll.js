// Polls status.json and draws the page.

const POLL_MS = 2000;
const TIMEOUT_MS = 6000;

let lastAnswer = null;
let isPaused = false;

function showStatus(status) {
  const nodes = status.nodes.map(withRates), reporting = nodes.filter(node => node.summary);
  lastAnswer = { node: status.node, time: new Date().toLocaleTimeString() };
  byId("origin").textContent =
    `Cluster ${status.cluster}, seen from node ${status.node} at ${lastAnswer.time}`;
  showHealth(status, nodes);
  showKeyspaces(status, reporting);
  showTiles(reporting);
  showArchivers(status.archivers);
  showCreated(status, nodes);
  showPlacement(status, nodes);
  show("nodes", ...nodes.map(nodeCard));
  showCalls(reporting);
  showGroups(status, nodes);
  showRepairs(reporting);
  Object.assign(document.querySelector("main"), { hidden: false, className: "" });
}

function showFailure({ title, reason }) {
  const outdated = lastAnswer ? [`The values below are from ${lastAnswer.time}.`] : [];
  const name = lastAnswer ? `Node ${lastAnswer.node}` : "This node";
  showVerdict("bad", `${name} ${title}`, [reason, ...outdated]);
  document.querySelector("main").className = "stale";
}

async function load() {
  try {
    // fetch refuses a relative URL if the address of the page contains a password.
    const url = new URL("status.json", location.origin + location.pathname);
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.ok) return { status: { keyspaces: [], archivers: [], ...await response.json() } };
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
