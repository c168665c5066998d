// Builds elements. Data enters the document only as text nodes.

const byId = id => document.getElementById(id);

// `spec` is a tag with optional classes: "span.badge.good".
function element(spec, ...children) {
  const [tag, ...classes] = spec.split(".");
  const made = document.createElement(tag);
  made.classList.add(...classes);
  made.append(...children.flat());
  return made;
}

const badge = (tone, text) => element(`span.badge.${tone}`, text);

// Keeps unchanged children, so that selections survive and screen readers do not repeat them.
function show(id, ...children) {
  const old = byId(id).childNodes;
  const isSame = old.length === children.length && children.every((child, n) => child.isEqualNode(old[n]));
  if (!isSame) byId(id).replaceChildren(...children);
}

function table(heads, rows) {
  const row = (tag, cells) => element("tr", cells.map(cell => element(tag, cell)));
  const body = element("tbody", rows.map(cells => row("td", cells)));
  return element("table", element("thead", row("th", heads)), body);
}

// Shows the rows of a table. Those with `isFolded` go into a second table that the user can open.
function showFoldingTable(id, { heads, rows, foldedNoun, emptyText }) {
  const visible = rows.filter(row => !row.isFolded).map(row => row.cells);
  const folded = rows.filter(row => row.isFolded).map(row => row.cells);
  show(id, visible.length > 0 ? table(heads, visible) : element("p", emptyText));
  show(`${id}-folded`, table(heads, folded));
  // The `details` element is never replaced, so it stays open and keeps the focus.
  const details = byId(`${id}-folded`).parentElement;
  details.hidden = folded.length === 0;
  details.firstElementChild.textContent = plural(folded.length, foldedNoun);
}

// Each fact is a name, a value, and an optional note.
function factList(facts) {
  const fact = ([name, value, note]) =>
    element("div", element("dt", name), element("dd", value), note ? element("dd.note", note) : []);
  return element("dl", facts.map(fact));
}

function bar(tone, share) {
  const filled = element(`div.${tone}`);
  filled.style.width = `${Math.min(100, 100 * share || 0).toFixed(1)}%`;
  return element("div.bar", filled);
}

function chart(values) {
  const shape = (tag, attributes) => {
    const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
    Object.entries(attributes).forEach(([name, value]) => made.setAttribute(name, value));
    return made;
  };
  const peak = Math.max(0, ...values) || 1;
  const points = values.map((value, n) => `${n / (values.length - 1)},${1 - value / peak}`).join(" ");
  const svg = shape("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none", "aria-hidden": "true" });
  if (values.length > 1) {
    svg.append(shape("polygon", { points: `0,1 ${points} 1,1` }), shape("polyline", { points }));
  }
  return svg;
}
