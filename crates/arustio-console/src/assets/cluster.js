// The pages about the cluster. Each takes the context from main.js and returns its elements.

import { chart } from "./chart.js";
import { UNKNOWN, ago, bytes, count, dateTime, duration, latency, percent, plural, ratio, sentence } from "./format.js";
import { badge, el, icon, link, meter, mono, muted, table, tile } from "./widgets.js";

/** The shortest period that the charts show. They cover up to an hour as the history grows. */
const MIN_CHART_MILLIS = 5 * 60 * 1000;
/** The elements of a sample in the view `history`. */
const SAMPLE_FIELDS = ["time", "local", "nodes", "store", "requests", "errors", "written", "meanMicros", "p99Micros"];

const STATUSES = {
  healthy: ["good", "Healthy"],
  degraded: ["warning", "Degraded"],
  unavailable: ["bad", "Unavailable"],
};
const NODE_STATES = {
  serves: ["good", "Serving"],
  draining: ["warning", "Draining"],
  down: ["bad", "Down"],
  s3: ["neutral", "S3 server"],
};
const PENDING_KINDS = { intent: "Write", effect: "Effect", lost: "Lost file" };

const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
const hitRatio = (traffic) => ratio(traffic.hit_bytes, traffic.read_bytes);
/** Marks a value that includes local cache hits, which FUSE mounts can only estimate. */
const markEstimate = (traffic, text) => (traffic.local_bytes > 0 ? `≈ ${text}` : text);
const hitMeter = (traffic) => meter(hitRatio(traffic), markEstimate(traffic, percent(hitRatio(traffic))));
const saving = (format, value) => (value < 0 ? `${format(-value)} loss` : format(value));
const byteRate = (value) => (value === null ? UNKNOWN : `${bytes(value)}/s`);
const requestRate = (value) => (value === null ? UNKNOWN : `${count(value)}/s`);
const errorCount = (traffic) => (traffic.errors > 0 ? badge("bad", count(traffic.errors)) : muted("0"));

function health({ status, reasons, members, nodes, summary }) {
  const [tone, label] = STATUSES[status];
  const counts = summary && [
    link("servers", {}, plural(members.length, "metadata server")),
    link("servers", {}, plural(nodes.filter((node) => node.state !== "s3").length, "block node")),
    link("clients", {}, plural(summary.clients, "client")),
    link("pending", {}, `${summary.has_more_pending ? "more than " : ""}${plural(summary.pending, "pending operation")}`),
  ];
  const items = reasons.map(({ message, fix }) => el("li", {}, el("strong", {}, sentence(message)), " ", sentence(fix)));
  return el(
    "section",
    { class: `card health ${tone}`, "aria-label": "Health" },
    el("div", { class: "heading" }, el("h2", {}, icon(status), label), el("div", { class: "counts" }, counts)),
    items.length > 0 && el("ul", {}, items),
  );
}

function totals({ summary: { traffic, period }, nodes }) {
  const live = nodes.filter((node) => node.state !== "down");
  // A node copies the blocks in its memory to its disk, so the sum of its tiers would count them twice.
  const cache = (field) => bytes(sum(live, (node) => Math.max(0, ...node.tiers.map((tier) => tier[field]))));
  const inMemory = sum(live, (node) => node.tiers.find((tier) => tier.name === "memory")?.used ?? 0);
  const estimate = traffic.local_bytes > 0 ? `includes an estimated ${bytes(traffic.local_bytes)} from local caches; ` : "";
  return el(
    "div",
    { class: "tiles" },
    tile("Hit ratio", markEstimate(traffic, percent(hitRatio(traffic))), `of ${bytes(traffic.read_bytes)} read in ${duration(period)}`),
    tile("Bytes saved", markEstimate(traffic, saving(bytes, traffic.saved_bytes)), `${estimate}net of ${bytes(traffic.downloaded_bytes)} downloaded from stores, including loads`),
    tile("Requests saved", saving(count, traffic.saved_requests), `estimated net, in GETs (a LIST costs 12.5); ${count(traffic.requests)} sent to stores`),
    tile("Cache used", cache("used"), `of ${cache("capacity")}; ${bytes(inMemory)} of it in memory`),
  );
}

function charts({ interval, samples }) {
  // The last sample is incomplete, so its rates would be too low.
  const complete = samples.slice(0, -1);
  const rows = complete.map((sample) => Object.fromEntries(SAMPLE_FIELDS.map((name, index) => [name, sample[index]])));
  const times = rows.map((row) => row.time + interval * 1000);
  const end = times.at(-1) ?? Date.now();
  const period = { times, end, start: Math.min(times[0] ?? end, end - MIN_CHART_MILLIS) };
  const rate = (name, color, field) => ({ name, color, values: rows.map((row) => row[field] / interval) });
  const hits = rows.map((row) => ratio(row.local + row.nodes, row.local + row.nodes + row.store));
  const localName = rows.some((row) => row.local > 0) ? "Local cache (estimated)" : "Local cache";
  const sources = [rate("Block nodes", "cache", "nodes"), rate(localName, "local", "local"), rate("Stores", "store", "store")];
  const requests = [rate("Sent", "store", "requests"), rate("Failed", "failed", "errors")];
  const millis = (name, color, field) => ({ name, color, values: rows.map((row) => ratio(row[field], 1000)) });
  const latencies = [millis("Mean", "store", "meanMicros"), millis("p99 (rounded up)", "local", "p99Micros")];
  return el(
    "div",
    { class: "charts" },
    chart({ ...period, title: "Read throughput", series: sources, format: byteRate, base: 1024 }),
    chart({ ...period, title: "Hit ratio", series: [{ name: "Bytes from the cache", color: "cache", values: hits }], format: percent, maximum: 1 }),
    chart({ ...period, title: "Write throughput", series: [rate("To stores", "store", "written")], format: byteRate, base: 1024 }),
    chart({ ...period, title: "Store requests", series: requests, format: requestRate }),
    chart({ ...period, title: "Store latency", series: latencies, format: latency }),
  );
}

function memberState(member) {
  if (member.active === null) return badge("neutral", "Unknown");
  return member.active ? badge("good", "Up") : badge("bad", "Not responding");
}

function members(cluster) {
  // A leader that is about to step down still reports itself, and the last state of its followers.
  const withoutLeader = (it) => ({ ...it, role: it.role === "leader" ? "voter" : it.role, active: null, lag: null });
  return table({
    title: "Metadata servers",
    rows: cluster.summary ? cluster.members : (cluster.members ?? []).map(withoutLeader),
    empty: "No metadata server has responded.",
    columns: [
      ["ID", (it) => it.id, "short"],
      ["Address", (it) => mono(it.address)],
      ["State", memberState],
      ["Role", (it) => it.role],
      ["Version", (it) => it.version ?? UNKNOWN, "optional"],
      ["Free disk", (it) => bytes(it.free_disk), "number"],
      ["Log entries behind", (it) => count(it.lag), "number optional"],
    ],
  });
}

export async function overview({ get }) {
  const pendingHistory = get("history");
  // Without a leader, the history fails late, and the page must not wait for it.
  pendingHistory.catch(() => {});
  const cluster = await get("cluster");
  if (!cluster.summary) return [health(cluster), members(cluster)];
  return [health(cluster), totals(cluster), charts(await pendingHistory)];
}

export async function servers({ get }) {
  const cluster = await get("cluster");
  const usage = (name) => (node) => {
    const tier = node.tiers.find((it) => it.name === name);
    return meter(tier ? ratio(tier.used, tier.capacity) : null, tier && `${bytes(tier.used)} of ${bytes(tier.capacity)}`);
  };
  const nodes = table({
    title: "Block nodes and S3 servers",
    rows: cluster.nodes ?? [],
    empty: cluster.nodes ? "No block node has registered." : "Only a leader knows the state of the block nodes.",
    columns: [
      ["ID", (it) => it.id, "short"],
      ["Address", (it) => mono(it.address)],
      ["State", (it) => badge(...NODE_STATES[it.state])],
      ["Memory", usage("memory")],
      ["Disk", usage("disk")],
      ["Version", (it) => it.version ?? UNKNOWN, "optional"],
      ["Weight", (it) => count(it.weight), "number optional"],
      ["Heartbeat", (it) => ago(it.since_heartbeat), "number optional"],
    ],
  });
  return [cluster.status !== "healthy" && health(cluster), members(cluster), nodes];
}

export async function mounts({ get, session }) {
  const [list, cluster] = await Promise.all([get("mounts"), session.admin && get("cluster")]);
  const none = { hit_bytes: 0, read_bytes: 0, saved_requests: 0, requests: 0, errors: 0 };
  const traffic = (mount) => cluster.summary.mounts[mount.id] ?? none;
  const name = (it) => [link("files", { path: it.path }, it.path), it.readonly && [" ", badge("neutral", "Read-only")]];
  const columns = [
    ["Path", name, "text"],
    ["Store", (it) => mono(it.uri), "text"],
    ["ID", (it) => it.id, "number optional"],
    ["Quota", (it) => (it.quota === null ? muted("none") : bytes(it.quota)), "number optional"],
  ];
  if (cluster.summary) {
    columns.push(
      ["Hit ratio", (it) => hitMeter(traffic(it))],
      ["Read", (it) => bytes(traffic(it).read_bytes), "number optional"],
      ["Store requests", (it) => count(traffic(it).requests), "number optional"],
      ["Saved", (it) => saving(count, traffic(it).saved_requests), "number optional"],
      ["Errors", (it) => errorCount(traffic(it)), "number optional"],
    );
  }
  const empty = session.admin
    ? ["Nothing is mounted. Mount a store with ", el("code", {}, "arustio fs mount PATH URI")]
    : "You have no grant on any mount. An administrator can add one.";
  return [table({ ...list, label: "Mounts", columns, empty })];
}

function clientState({ active, commands, unreachable_nodes: nodes }) {
  if (commands) return badge("neutral", "Finished");
  if (!active) return badge("neutral", "Disconnected");
  return nodes.length > 0 ? badge("bad", `Cannot reach node ${nodes.join(", ")}`) : badge("good", "Connected");
}

/** Returns the list of clients with one last row for the finished CLI commands of each user and host. */
function withCommandsMerged({ rows, total }) {
  const isFinished = (it) => it.kind === "cli" && !it.active;
  const merged = new Map();
  for (const command of rows.filter(isFinished)) {
    const key = JSON.stringify([command.user, command.host]);
    if (!merged.has(key)) merged.set(key, { ...command, commands: 0, traffic: {} });
    const row = merged.get(key);
    row.commands += 1;
    for (const [name, value] of Object.entries(command.traffic)) row.traffic[name] = (row.traffic[name] ?? 0) + value;
  }
  const shown = [...rows.filter((it) => !isFinished(it)), ...merged.values()];
  return { rows: shown, total: total - rows.length + shown.length };
}

export async function clients({ get }) {
  const twoLines = (first, second) => [el("div", {}, first), muted(second)];
  return [
    table({
      ...withCommandsMerged(await get("clients")),
      label: "Clients",
      empty: "No client has reported in the last 10 minutes.",
      columns: [
        ["User and host", (it) => twoLines(el("strong", {}, it.user), it.host), "text"],
        ["Kind", (it) => twoLines(it.kind, it.commands ? plural(it.commands, "command") : `${it.version}, PID ${it.pid}`), "optional"],
        ["State", clientState],
        ["Hit ratio", (it) => hitMeter(it.traffic), "optional"],
        ["Read", (it) => twoLines(byteRate(it.read_rate), `${bytes(it.traffic.read_bytes)} total`), "number"],
        ["Store requests", (it) => twoLines(requestRate(it.request_rate), `${count(it.traffic.requests)} total`), "number"],
        ["Downloaded", (it) => bytes(it.traffic.downloaded_bytes), "number optional"],
        ["Errors", (it) => errorCount(it.traffic), "number optional"],
      ],
    }),
  ];
}

/** Returns the state that `arustio fs pins` prints. `usage` is absent while it is unknown. */
function pinState({ active, unprotected }, usage) {
  if (!active) return badge("neutral", "Waiting for block nodes");
  if (unprotected > 0) return badge("warning", `${bytes(unprotected)} unprotected; pin it again`);
  return usage?.is_complete && usage.size === 0 ? badge("warning", "No data at this path") : badge("good", "Active");
}

/** Fills in each pin's state and cached share after the page is shown. Leaving the page cancels `get`. */
async function loadPinUsage(get, rows) {
  // The server responds with 400 if a parent of the path is now a file.
  const missing = (error) => ([400, 404].includes(error.status) ? { size: 0, cached: 0, is_complete: true } : null);
  for (const pin of rows) {
    const usage = await get("usage", { path: pin.path }).catch(missing);
    const share = usage && ratio(usage.cached, usage.size);
    pin.stateCell.replaceChildren(pinState(pin, usage));
    pin.cachedCell.replaceChildren(meter(share, `${usage?.is_complete ? "" : "≈ "}${percent(share)}`));
  }
}

export async function pins({ get }) {
  const list = await get("pins");
  const rows = list.rows.map((pin) => ({ ...pin, stateCell: el("span", {}, muted("…")), cachedCell: el("span", {}, muted("…")) }));
  loadPinUsage(get, rows);
  return [
    table({
      ...list,
      rows,
      label: "Pins",
      empty: ["Nothing is pinned. Protect a tree from eviction with ", el("code", {}, "arustio fs pin PATH")],
      columns: [
        ["Path", (it) => link("explain", { path: it.path }, it.path), "text"],
        ["State", (it) => it.stateCell],
        ["Cached", (it) => it.cachedCell],
        ["Files", (it) => count(it.files), "number optional"],
        ["Reserved", (it) => bytes(it.size), "number"],
        ["Expires", (it) => (it.expires === null ? "never" : dateTime(it.expires)), "number"],
      ],
    }),
  ];
}

export async function pending({ get }) {
  const details = (it) => [el("div", {}, it.description), it.error && el("div", { class: "error-text" }, it.error)];
  return [
    table({
      ...(await get("pending")),
      label: "Pending operations",
      empty: "There are no pending operations.",
      columns: [
        ["Path", (it) => mono(it.subject), "text"],
        ["Kind", (it) => badge(it.error || it.kind === "lost" ? "bad" : "neutral", PENDING_KINDS[it.kind])],
        ["Details", details, "text"],
        ["Age", (it) => duration(it.age), "number"],
      ],
    }),
  ];
}
