// The table of requests by method.

function showCalls(reporting) {
  const used = reporting.flatMap(node => node.calls).filter(call => call.total > 0);
  const names = [...new Set(used.map(call => call.name))];
  const rows = names.sort((a, b) => a.localeCompare(b)).map(name => {
    const { rate, errors, p50, p99, total } = traffic(reporting, name), [service, method] = name.split("/");
    const failed = errors > 0 ? badge("bad", count(errors)) : count(errors);
    const breakable = service.split(/(?=\.)/).flatMap(part => [part, element("wbr")]);
    const title = [method, " ", element("small", breakable)];
    const cells = [title, count(rate), failed, micros(p50), micros(p99), exact(total)];
    // Before the second summary the rate is unknown, and no call is folded.
    return { cells, isFolded: rate === 0 };
  });
  const heads = ["Call", "Calls/s", "Errors/s", "Median", "p99", "Since start"];
  const emptyText = rows.length > 0 ? "No recent requests." : "No requests yet.";
  showFoldingTable("calls", { heads, rows, foldedNoun: "idle call", emptyText });
}
