// Makes elements, and formats numbers and times.

/** An element. A child that is not a node becomes text, never markup. */
export function el(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  for (const child of children.flat()) {
    if (child instanceof Node) element.append(child);
    else if (child !== null && child !== undefined) element.append(visible(String(child)));
  }
  return element;
}

/** Keeps text from reversing its own direction. */
function visible(text) {
  return text.replace(/[\u202a-\u202e\u2066-\u2069]/g, "\ufffd");
}

/** A table. Each column is a title, the class of its cells, and a function of the row. */
export function table(columns, rows) {
  const head = el("tr", "", columns.map(([title, kind]) => el("th", kind, title)));
  const line = (row) => el("tr", "", columns.map(([, kind, cell]) => el("td", kind, cell(row))));
  const body = el("tbody", "", rows.map(line));
  return el("div", "scroll", el("table", "", el("thead", "", head), body));
}

/** What a terminal would show of an output, without colours. */
export function screen(output) {
  // eslint-disable-next-line no-control-regex -- escape sequences are what it removes
  const plain = output.replace(/\x1b(\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(\x07|\x1b\\)|\(.)/g, "");
  const lines = plain.split("\n").map((line) => line.split("\r").findLast(Boolean) ?? "");
  // eslint-disable-next-line no-control-regex -- likewise
  return lines.join("\n").replace(/[\x00-\x08\x0b-\x1f]/g, "").trimEnd();
}

export function count(number) {
  return number.toLocaleString("en");
}

export function duration(ms) {
  const seconds = Math.floor(ms / 1000);
  const two = (large, unit, small, smallUnit) =>
    `${count(large)} ${unit}` + (small > 0 ? ` ${small} ${smallUnit}` : "");
  if (ms <= 0) return "0 s";
  if (ms < 1) return `${Number(ms.toPrecision(1))} ms`;
  if (ms < 1000) return `${Math.floor(ms)} ms`;
  if (seconds < 10) return `${Math.floor(ms / 100) / 10} s`;
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 3600) return two(Math.floor(seconds / 60), "min", seconds % 60, "s");
  return two(Math.floor(seconds / 3600), "h", Math.floor(seconds / 60) % 60, "min");
}

/** How long before `nowMs` a time in seconds is. */
export function ago(at, nowMs) {
  const minutes = Math.floor((nowMs / 1000 - at) / 60);
  if (minutes < 1) return "just now";
  if (minutes < 60) return `${minutes} min ago`;
  if (minutes < 48 * 60) return `${Math.floor(minutes / 60)} h ago`;
  return `${Math.floor(minutes / 1440)} days ago`;
}

export function bytes(number) {
  if (number === null) return "–";
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  const power = Math.floor(Math.log2(Math.max(number, 1)) / 10);
  return `${Number((number / 1024 ** power).toFixed(1))} ${units[power]}`;
}

export function hitRate({ hits, misses }) {
  return hits + misses > 0 ? `${Math.floor((100 * hits) / (hits + misses))} %` : "–";
}
