// The file browser, and the page that explains one path.

import { UNKNOWN, ago, bytes, count, dateTime, percent, plural, ratio, sentence } from "./format.js";
import { card, el, facts, icon, link, meter, mono, muted, notice, pageUrl, svg, table, tile } from "./widgets.js";

/** The number of directories whose size is requested concurrently. */
const CONCURRENT_USAGE_REQUESTS = 2;
/** The maximum number of rows in the table of cached ranges. */
const MAX_RANGE_ROWS = 50;

const isDirectory = (entry) => entry.type === "directory" || entry.type === "mount";
const join = (directory, name) => `${directory === "/" ? "" : directory}/${name}`;

function breadcrumbs(path, ...actions) {
  const names = path.split("/").filter(Boolean);
  const crumbs = ["Root", ...names].map((name, depth) => {
    if (depth === names.length) return el("li", { "aria-current": "page" }, name);
    return el("li", {}, link("files", { path: `/${names.slice(0, depth).join("/")}` }, name));
  });
  const trail = el("nav", { "aria-label": "Path" }, el("ol", { class: "breadcrumbs" }, crumbs));
  return el("div", { class: "heading" }, trail, el("div", { class: "actions" }, actions));
}

const button = (page, parameters, label) => el("a", { class: "button", href: pageUrl(page, parameters) }, label);

function startAfterForm(path, after) {
  const input = el("input", { type: "search", placeholder: "Start after name", "aria-label": "Start after name", value: after });
  const form = el("form", { role: "search" }, input);
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    location.hash = pageUrl("files", { path, after: input.value });
  });
  return form;
}

/** Returns the size and the cached share of a tree. Of a large tree, they describe a sample. */
function describeUsage({ size, cached, is_complete: isComplete }) {
  const share = ratio(cached, size);
  if (isComplete) return { size: bytes(size), share, label: percent(share) };
  return { size: size > 0 ? `≥ ${bytes(size)}` : UNKNOWN, share, label: `≈ ${percent(share)}` };
}

/** Fills in the directories' sizes after the page is shown. Leaving the page cancels `get`. */
function loadUsage(get, directories) {
  const queue = directories.values();
  const work = async () => {
    for (const { path, sizeCell, cachedCell } of queue) {
      const usage = await get("usage", { path }).catch(() => ({ size: 0, cached: null }));
      const { size, share, label } = describeUsage(usage);
      sizeCell.replaceChildren(size);
      cachedCell.replaceChildren(meter(share, label));
    }
  };
  Array.from({ length: CONCURRENT_USAGE_REQUESTS }, work);
}

export async function files({ get, parameters: { path = "/", after } }) {
  const page = await get("files", { path, after });
  const rows = page.rows.map((entry) => ({
    ...entry,
    path: join(path, entry.name),
    sizeCell: el("span", {}, isDirectory(entry) ? muted("…") : bytes(entry.size)),
    cachedCell: el("span", {}, isDirectory(entry) ? muted("…") : meter(ratio(entry.cached, entry.size))),
  }));
  loadUsage(get, rows.filter(isDirectory));
  const name = (it) => {
    const href = pageUrl(isDirectory(it) ? "files" : "explain", { path: it.path });
    return el("a", { class: "entry", href }, icon(it.type), el("span", {}, it.name, isDirectory(it) && "/"));
  };
  const pages = [
    after && button("files", { path }, "First page"),
    page.has_more && button("files", { path, after: rows.at(-1).name }, "Next page"),
  ].filter(Boolean);
  return [
    breadcrumbs(path, pages.length > 0 && startAfterForm(path, after), button("explain", { path }, "Explain")),
    page.load_error &&
      notice("warning", el("strong", {}, "This list may be incomplete. "), sentence(page.load_error), " To load the directory, run ", el("code", {}, "arustio fs sync PATH")),
    table({
      label: "Files",
      rows,
      empty: page.load_error ? "No entries have been loaded here yet." : after ? "There are no further entries." : "There are no entries.",
      columns: [
        ["Name", name, "text wide"],
        ["Modified", (it) => muted(isDirectory(it) ? "" : dateTime(it.modified)), "optional"],
        ["Size", (it) => it.sizeCell, "number"],
        ["Cached", (it) => it.cachedCell],
      ],
    }),
    pages.length > 0 && el("nav", { class: "actions", "aria-label": "Pages of this directory" }, pages),
  ];
}

function rangeMap({ ranges, size }) {
  const scale = (offset) => (offset / size) * 1000;
  const rectangles = ranges.map(({ start, end, cached }) => {
    const color = cached === 0 ? "missing" : cached < end - start ? "local" : "cache";
    return svg("rect", { class: color, x: scale(start), width: scale(end - start), height: 1 });
  });
  const attributes = { class: "ranges", viewBox: "0 0 1000 1", preserveAspectRatio: "none", "aria-hidden": "true" };
  const keys = [["cache", "Cached"], ["local", "Partly cached"], ["missing", "Not cached"]];
  const legend = el("div", { class: "legend" }, keys.map(([color, name]) => el("span", {}, el("i", { class: color }), name)));
  return el("div", { class: "range-map" }, svg("svg", attributes, rectangles), legend);
}

function placement(file) {
  const ranges = table({
    title: "Cached ranges",
    rows: file.ranges.slice(0, MAX_RANGE_ROWS),
    total: file.total_ranges,
    empty: file.size === 0 ? "The file is empty." : "The file has too many blocks to check.",
    columns: [
      ["Range", (it) => `${bytes(it.start)} to ${bytes(it.end)}`],
      ["Cached", (it) => meter(ratio(it.cached, it.end - it.start))],
      ["Block nodes", (it) => it.nodes.join(", ") || muted("none")],
    ],
  });
  if (file.ranges.length > 0) ranges.firstChild.after(rangeMap(file));
  const nodes = table({
    title: "Block nodes",
    rows: file.nodes,
    empty: "No block node is serving.",
    columns: [
      ["ID", (it) => it.id, "short"],
      ["Address", (it) => mono(it.address)],
      ["Blocks owned", (it) => count(it.owned_blocks), "number"],
      ["Cached", (it) => bytes(it.cached), "number"],
    ],
  });
  return el("div", { class: "columns" }, ranges, nodes);
}

function fileTiles({ size, cost, block_size: blockSize }) {
  return [
    tile("Size", bytes(size), `${plural(Math.ceil(size / blockSize), "block")} of ${bytes(blockSize)}`),
    tile("Cached", percent(cost && ratio(cost.cache_bytes, size)), `${bytes(cost?.cache_bytes)} on block nodes`),
    tile("Cost of a read", cost ? plural(cost.store_requests, "request") : UNKNOWN, `${bytes(cost?.store_bytes)} from the store`),
  ];
}

function directoryTiles(usage) {
  const { size, share, label } = describeUsage(usage);
  const detail = usage.is_complete ? "of all files in the tree" : "of a part of the tree";
  return [tile("Size", size, detail), tile("Cached", share === null ? UNKNOWN : label, detail)];
}

export async function explain({ get, parameters: { path = "/" } }) {
  const entry = await get("explain", { path });
  const tiles = isDirectory(entry) ? directoryTiles(await get("usage", { path })) : fileTiles(entry);
  const freshness = entry.is_metadata_expired ? "expired; a lookup checks the store" : "a lookup needs no store request";
  const details = facts([
    ["Mount", entry.mount ? link("files", { path: entry.mount.path }, entry.mount.path) : "none"],
    entry.mount && ["Store", mono(entry.mount.uri)],
    entry.mount && ["Cache quota", entry.quota === null ? "none" : `${bytes(entry.quota)} for the whole mount`],
    entry.object_key && ["Object key", mono(entry.object_key)],
    entry.object_version && ["Version", mono(entry.object_version)],
    entry.content_id && ["Content ID", mono(entry.content_id)],
    ["Modified", dateTime(entry.modified)],
    entry.pins && ["Pinned", entry.pins.length > 0 ? `by the pin on ${entry.pins.join(" and ")}` : "no"],
  ]);
  const settings = entry.settings.map(({ key, value, origin }) => [key, [value, " ", muted(origin ? `set on ${origin}` : "default")]]);
  return [
    breadcrumbs(path, isDirectory(entry) && button("files", { path }, "Browse")),
    el("div", { class: "tiles" }, tiles, tile("Metadata checked", ago(entry.metadata_age), freshness)),
    el("div", { class: "columns" }, card("Details", details), card("Settings", facts(settings))),
    !isDirectory(entry) && placement(entry),
  ];
}
