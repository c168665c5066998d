// The table of archivers, as the serving node sees them. Only operators get URLs and created keyspaces.

const ARCHIVER_ROWS_MAX = 20;
const OLDEST_POINTS_MAX = 3;
// The limit of the alert in alerts.yml. Large native keys are saved less often, so they have none.
const POINT_AGE_WARN_MS = 120e3;

// A missing point counts as the oldest.
const rankOfAge = ms => ms ?? Number.MAX_VALUE;

function pointAge(ms, warnMs = POINT_AGE_WARN_MS) {
  if (ms === undefined) return NONE;
  if (ms === null) return badge("warn", "none");
  return ms > warnMs ? badge("warn", age(ms)) : age(ms);
}

function archiverRow({ url, stopped, report_age_ms, restorable_age_ms }) {
  const { native, etcd, ...others } = restorable_age_ms;
  const created = Object.entries(others).sort(([, a], [, b]) => rankOfAge(b) - rankOfAge(a));
  const line = ([name, ms]) => element("div", `${name}: `, pointAge(ms));
  const oldest = created.slice(0, OLDEST_POINTS_MAX).map(line);
  if (created.length > oldest.length) {
    oldest.push(element("small", `${exact(created.length - oldest.length)} more, none of them older`));
  }
  const silence = element("small", ` last report ${age(report_age_ms)} ago`);
  return [
    url || NONE,
    stopped ? [badge("bad", "stopped"), silence] : element("small", "running"),
    pointAge(native, Infinity),
    pointAge(etcd),
    oldest.length > 0 ? oldest : NONE,
  ];
}

function showArchivers(archivers) {
  const oldestOf = it => Math.max(...Object.values(it.restorable_age_ms).map(rankOfAge));
  const isLate = it => oldestOf(it) > POINT_AGE_WARN_MS;
  const sorted = [...archivers].sort((a, b) => b.stopped - a.stopped || isLate(b) - isLate(a));
  const rows = sorted.slice(0, ARCHIVER_ROWS_MAX).map(archiverRow);
  const parts = [table(["Archive", "Archiver", "Native keys", "etcd", "Created keyspaces"], rows)];
  if (sorted.length > rows.length) {
    parts.push(element("p", `${exact(sorted.length - rows.length)} more. kvctl status --all lists them.`));
  }
  show("archivers", ...(rows.length > 0 ? parts : []));
  byId("archivers").closest("section").hidden = rows.length === 0;
}
