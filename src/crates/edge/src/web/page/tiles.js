// The load of the whole cluster, with charts.

const CHART_POINTS_MAX = 90;

const chartPoints = [];

// The share of lookups that hit the block or value cache. `read` is `metric` or `rateOf`.
function hitShare(nodes, read) {
  const total = name => sum(nodes, node => read(node, name) || 0);
  const hits = total("block_cache_hits_total") + total("value_cache_hits_total");
  return hits / (hits + total("block_cache_misses_total") + total("value_cache_misses_total"));
}

function showTiles(reporting) {
  const debtOf = node => metric(node, "merge_debt_bytes") ?? 0;
  const debtor = maxBy(reporting, debtOf);
  const now = { ...traffic(reporting), debt: debtOf(debtor), hits: hitShare(reporting, rateOf) };
  if (!Number.isNaN(now.rate)) chartPoints.push({ ...now, at: Date.now() });
  if (chartPoints.length > CHART_POINTS_MAX) chartPoints.shift();
  const series = field => chartPoints.map(point => point[field] || 0);
  const peak = (field, format) => chartPoints.length < 2 ? "measuring…"
    : `peak ${format(Math.max(...series(field)))} in ${age(Date.now() - chartPoints[0].at)}`;
  const tile = (title, field, format, note = peak(field, format)) => {
    const value = element("b", format(now[field]));
    return element("article", element("p", title), value, chart(series(field)), element("p", note));
  };
  const allHits = hitShare(reporting, metric);
  const hitsNote = Number.isNaN(allHits) ? "no lookups yet" : `${percent(allHits)} since start`;
  show(
    "tiles",
    tile("Requests/s", "rate", count),
    tile("Errors/s", "errors", count),
    tile("Latency p99", "p99", micros, `median ${micros(now.p50)}`),
    tile("Merge debt", "debt", bytes, now.debt > 0 ? `on node ${debtor.id}` : peak("debt", bytes)),
    tile("Cache hits", "hits", percent, hitsNote),
  );
}
