// The card of each node, and the table of their repairs.

function nodeCard(node) {
  const up = { tone: "good", state: node.state === "learner" ? "learner" : "up" };
  const [{ tone, state, text } = up] = problemsOf(node);
  const isNamed = node.name && node.name !== `node-${node.id}`;
  const place = isNamed ? `${node.name} · ${node.address}` : node.address;
  const card = element(`article.${tone}`, element("h3", `Node ${node.id}`, badge(tone, state)));
  if (!node.summary) {
    const seen = lastSeen.get(node.id);
    card.append(element("p", place), element("p.reason", `It ${text}.`));
    if (seen) card.append(element("p", `Last report at ${seen.toLocaleTimeString()}.`));
    return card;
  }
  const { rate, p99 } = traffic([node]), { version, uptime_ms, totals } = node.summary;
  const facts = Object.entries({
    "Groups led": `${metric(node, "server_groups_led")} of ${metric(node, "server_groups")}`,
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
  const diskTone = metric(node, "disk_full") ? "bad" : free < size / 10 ? "warn" : "accent";
  card.append(
    element("p", `${place} · v${version} · up ${age(uptime_ms)}`),
    factList(facts),
    bar(diskTone, 1 - free / size),
    element("p", `Disk: ${bytes(free)} free of ${bytes(size)}`),
  );
  return card;
}

// Fetched tables do not count: a node also fetches them when it joins or catches up.
function showRepairs(reporting) {
  const countsOf = node => [
    metric(node, "damages_found_total"),
    metric(node, "damages_repaired_total"),
    metric(node, "replicas_recovering"),
  ];
  const affected = reporting.filter(node => countsOf(node).some(number => number > 0));
  const rows = affected.map(node => [node.id, ...countsOf(node).map(exact)]);
  show("repairs", table(["Node", "Found", "Repaired", "Recovering"], rows));
  byId("repairs").closest("section").hidden = rows.length === 0;
}
