// Draws a time series as SVG. The pointer or the arrow keys select a sample, and the legend shows
// its values. Labels are HTML, so that they keep their size when the plot is stretched.

import { timeOfDay } from "./format.js";
import { el, svg } from "./widgets.js";

const WIDTH = 1000;
const HEIGHT = 200;

/** The time of the selected sample by chart title. It survives a refresh of the page. */
const selections = new Map();

/** Returns a round number of at least `value`. `base` is 1000, or 1024 for sizes. */
function roundUp(value, base) {
  const unit = base ** Math.floor(Math.log(Math.max(value, 1)) / Math.log(base));
  const steps = [1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600, 800, base];
  return unit * (steps.find((step) => step * unit >= value) ?? base);
}

/** Returns the runs of consecutive points that have a value, as lists of `[x, y]`. */
function segments(values, x, y) {
  const runs = [[]];
  values.forEach((value, index) => (value === null ? runs.push([]) : runs.at(-1).push([x(index), y(value)])));
  return runs.filter((run) => run.length > 0);
}

function draw(series, x, y) {
  return segments(series.values, x, y).map((run) => {
    // The final segment has no length, which makes a single point visible.
    const line = `M${run.map((point) => point.map((it) => it.toFixed(1))).join("L")}h0`;
    const area = `${line}V${HEIGHT}H${run[0][0].toFixed(1)}z`;
    const paths = [svg("path", { class: "area", d: area }), svg("path", { class: "line", d: line })];
    return svg("g", { class: series.color }, paths);
  });
}

/**
 * Creates a chart of the period from `start` to `end`. Each of `series` has a `name`, a `color`
 * class, and `values` at the `times`, where null is a gap.
 */
export function chart({ title, start, end, times, series, format, maximum, base = 1000 }) {
  const top = maximum ?? roundUp(Math.max(0, ...series.flatMap((it) => it.values)), base);
  const x = (index) => ((times[index] - start) / (end - start)) * WIDTH;
  const y = (value) => HEIGHT - (value / top) * HEIGHT;
  const cursor = svg("path", { class: "cursor" });
  const plot = svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" },
    svg("path", { class: "grid", d: [0, HEIGHT / 2, HEIGHT].map((at) => `M0 ${at}H${WIDTH}`).join("") }),
    series.toReversed().map((it) => draw(it, x, y)),
    cursor,
  );
  const slider = { role: "slider", tabindex: 0, "aria-label": title, "aria-valuemin": 0, "aria-valuemax": times.length - 1 };
  const frame = el("div", { class: "plot", ...slider }, plot);
  const legend = el("div", { class: "legend" });
  const time = el("span", { class: "muted" });
  let selected;

  function select(index) {
    selected = index === null ? times.length - 1 : Math.max(0, Math.min(index, times.length - 1));
    selections.set(title, index === null ? null : times[selected]);
    cursor.setAttribute("d", index === null || times.length === 0 ? "" : `M${x(selected)} 0V${HEIGHT}`);
    time.textContent = times.length > 0 ? timeOfDay(times[selected], true) : "No samples yet";
    const entries = series.map((it) => [it, format(it.values[selected] ?? null)]);
    legend.replaceChildren(
      ...entries.map(([it, value]) => el("span", {}, el("i", { class: it.color }), `${it.name} `, el("strong", {}, value))),
    );
    frame.setAttribute("aria-valuenow", selected);
    frame.setAttribute("aria-valuetext", [time.textContent, ...entries.map(([it, value]) => `${it.name} ${value}`)].join(", "));
  }

  frame.addEventListener("pointermove", (event) => {
    const box = frame.getBoundingClientRect();
    const pointed = start + ((event.clientX - box.left) / box.width) * (end - start);
    select(times.findLastIndex((it) => it <= pointed));
  });
  frame.addEventListener("pointerleave", () => select(null));
  frame.addEventListener("keydown", (event) => {
    const moves = { ArrowLeft: selected - 1, ArrowRight: selected + 1, Home: 0, End: null, Escape: null };
    if (!(event.key in moves) || event.altKey) return;
    event.preventDefault();
    select(moves[event.key]);
  });
  const previous = times.indexOf(selections.get(title));
  select(previous < 0 ? null : previous);

  const axis = (name, labels) => el("div", { class: name, "aria-hidden": "true" }, labels.map((it) => el("span", {}, it)));
  return el(
    "section",
    { class: "card chart" },
    el("div", { class: "heading" }, el("h2", {}, title), time),
    legend,
    el(
      "div",
      { class: "axes" },
      axis("y-axis", [top, top / 2, 0].map((it) => format(it))),
      frame,
      axis("x-axis", [start, (start + end) / 2, end].map((it) => timeOfDay(it))),
    ),
  );
}
