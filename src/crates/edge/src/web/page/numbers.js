// Adds and formats numbers.

const NONE = "–";

const sum = (items, of = item => item) => items.reduce((total, item) => total + of(item), 0);
const maxBy = (items, of) => items.reduce((best, item) => (of(item) > of(best) ? item : best));
const rounded = value => String(value >= 100 ? Math.round(value) : Number(value.toPrecision(3)));

function scaled(value, step, units) {
  if (!Number.isFinite(value)) return NONE;
  let unit = 0;
  for (; value >= step - 0.5 && unit < units.length - 1; unit++) value /= step;
  return rounded(value) + units[unit];
}

const count = value => scaled(Math.round(value * 10) / 10, 1000, ["", " k", " M", " G"]);
const bytes = value => scaled(value, 1024, [" B", " KiB", " MiB", " GiB", " TiB", " PiB"]);
const micros = value => scaled(value, 1000, [" µs", " ms", " s"]);
const percent = share => scaled(Math.round(share * 1000) / 10, Infinity, [" %"]);
const exact = value => value?.toLocaleString("en") ?? NONE;
const plural = (number, noun) => `${exact(number)} ${noun}${number === 1 ? "" : "s"}`;

function age(ms) {
  const units = [[864e5, "d"], [36e5, "h"], [6e4, "min"]];
  const [size, unit] = units.find(([size]) => ms >= 2 * size) ?? [1e3, "s"];
  return `${Math.floor(ms / size)} ${unit}`;
}

// Bucket n has the durations from 2^(n-1) to 2^n microseconds.
function quantile(buckets, share) {
  let rank = share * sum(buckets);
  for (const [n, size] of buckets.entries()) {
    if (size > 0 && rank <= size) return 2 ** (n - 1) * (1 + rank / size);
    rank -= size;
  }
  return NaN;
}
