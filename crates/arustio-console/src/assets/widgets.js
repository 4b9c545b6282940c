// The elements that pages are built from. Text enters the document only as text nodes, in `el`.

import { query } from "./api.js";
import { UNKNOWN, count, percent, visible } from "./format.js";

const ICONS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  servers: "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01",
  mount: "M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0",
  clients: "M3 5h18v11H3zM8 20h8M12 16v4",
  pins: "M8 3h8M9.5 3v7L6 15h12l-3.5-5V3M12 15v6",
  pending: "M12 3a9 9 0 1 0 .01 0M12 7v5l3 2",
  directory: "M3 5h6l2 3h10v11H3z",
  file: "M6 3h8l5 5v13H6zM14 3v5h5",
  link: "M6 3h8l5 5v13H6zM10 17l5-5M11 12h4v4",
  healthy: "M12 3a9 9 0 1 0 .01 0M8 12l3 3 5-6",
  degraded: "M12 3 2 20h20zM12 10v4M12 17h.01",
  unavailable: "M12 3a9 9 0 1 0 .01 0M9 9l6 6M15 9l-6 6",
};

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== undefined) element.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity)) {
    if (child instanceof Node) element.append(child);
    else if (child || child === 0) element.append(visible(String(child)));
  }
  return element;
}

/** Creates an element. Children are nodes, text or arrays of them; null and false are skipped. */
export function el(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/** Creates an SVG element, like `el`. */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

export function icon(name) {
  const attributes = { class: `icon icon-${name}`, viewBox: "0 0 24 24", "aria-hidden": "true" };
  return svg("svg", attributes, svg("path", { d: ICONS[name] }));
}

/** Returns the URL of one of the console's pages. */
export const pageUrl = (page, parameters = {}) => `#/${page}?${query(parameters)}`.replace(/\?$/, "");

export const link = (page, parameters, ...children) => el("a", { href: pageUrl(page, parameters) }, children);

export const muted = (...children) => el("span", { class: "muted" }, children);

export const mono = (text) => el("span", { class: "mono" }, text ?? UNKNOWN);

/** Creates a label. `tone` is "good", "warning", "bad" or "neutral". */
export const badge = (tone, text) => el("span", { class: `badge ${tone}` }, text);

export const notice = (tone, ...children) => el("p", { class: `notice ${tone}` }, children);

export function card(title, ...children) {
  return el("section", { class: "card" }, title && el("h2", {}, title), children);
}

export function tile(label, value, detail) {
  return el("div", { class: "card tile" }, el("h2", {}, label), el("strong", {}, value), muted(detail));
}

/** Creates a bar that is filled to `share`, from 0 to 1, with a label next to it. */
export function meter(share, label = percent(share)) {
  if (share === null) return muted(UNKNOWN);
  const filled = el("span");
  filled.style.width = `${Math.min(share, 1) * 100}%`;
  return el("span", { class: "meter" }, el("span", { class: "track" }, filled), el("span", {}, label));
}

/**
 * Creates a card with a table. A column is `[heading, cell, classes]`, where `cell` maps a row to
 * its content. The class "number" aligns a column right, and "optional" hides it in a narrow window.
 */
export function table({ title, label = title, columns, rows, total = rows.length, empty }) {
  if (rows.length === 0) return card(title, el("p", { class: "empty" }, empty));
  const head = columns.map(([heading, , classes]) => el("th", { scope: "col", class: classes }, heading));
  const body = rows.map((row) => el("tr", {}, columns.map(([, cell, classes]) => el("td", { class: classes }, cell(row)))));
  const content = el("table", { "aria-label": label }, el("thead", {}, el("tr", {}, head)), el("tbody", {}, body));
  const rest = total > rows.length && el("p", { class: "footnote" }, `Showing ${count(rows.length)} of ${count(total)}.`);
  return card(title, el("div", { class: "scroll" }, content), rest);
}

/** Creates a list of `[term, value]` pairs. Entries that are null or false are skipped. */
export function facts(pairs) {
  return el("dl", {}, pairs.filter(Boolean).map(([term, value]) => [el("dt", {}, term), el("dd", {}, value)]));
}
