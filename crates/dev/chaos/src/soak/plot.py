"""Draws soak.svg from the samples and events in the directory that is its argument."""

import json
import math
import sys
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure
from matplotlib.patches import Patch

MIB = 1 << 20
# Rates are averaged over this many samples, because clients report their traffic with a delay.
WINDOW = 4
EVENT_COLORS = {
    "Restart": "tab:gray",
    "Crash": "black",
    "Join": "tab:green",
    "Throttle": "gold",
    "Preempt": "tab:purple",
    "Remount": "tab:blue",
    "Drain": "tab:cyan",
    "Outage": "tab:red",
}

directory = Path(sys.argv[1])
samples, events = (
    [json.loads(line) for line in (directory / name).read_text().splitlines()]
    for name in ("samples.jsonl", "events.jsonl")
)
minutes = [sample["time"] / 60 for sample in samples]


def ratios(numerator, denominator="time", unit=1):
    """Returns the ratio of the increases of two totals, in the window before each sample."""
    values = [math.nan] * min(WINDOW, len(samples))
    for old, new in zip(samples, samples[WINDOW:], strict=False):
        is_known = old[denominator] is not None and new[denominator] is not None
        divisor = new[denominator] - old[denominator] if is_known else 0
        values.append(
            (new[numerator] - old[numerator]) / divisor / unit if divisor > 0 else math.nan
        )
    return values


def plot_processes(axes, field, unit):
    by_name = [{process["name"]: process for process in sample["processes"]} for sample in samples]
    for name in sorted(set().union(*by_name)):
        values = [found[name][field] / unit if name in found else math.nan for found in by_name]
        style = {"color": "gray", "linestyle": ":"} if name.startswith("extra") else {"label": name}
        axes.plot(minutes, values, **style)


matplotlib.rcParams.update({"svg.fonttype": "none", "font.size": 9, "lines.linewidth": 1})
figure = Figure(figsize=(10, 11), layout="constrained")
throughput, hits, cost, memory, descriptors = figure.subplots(5, sharex=True)
throughput.plot(minutes, ratios("verified_read_bytes", unit=MIB), label="verified reads")
throughput.plot(minutes, ratios("store_read_bytes", unit=MIB), label="from the store")
throughput.plot(minutes, ratios("written_bytes", unit=MIB), label="writes")
hits.plot(minutes, ratios("reported_hit_bytes", "reported_read_bytes", unit=0.01))
cost.plot(minutes, ratios("store_cost"))
plot_processes(memory, "memory_bytes", MIB)
plot_processes(descriptors, "descriptors", 1)

titles = {
    throughput: "Throughput (MiB/s)",
    hits: "Hit ratio that the cluster reports (% of bytes)",
    cost: "Store cost (GET requests per second; a LIST, PUT or COPY counts 12.5)",
    memory: "Resident memory without mapped files (MiB; dotted: nodes that join and drain)",
    descriptors: "File descriptors",
}
for axes, title in titles.items():
    axes.set_title(title, loc="left")
    axes.set_ylim(bottom=0)
    for event in events:
        color = EVENT_COLORS[event["event"]["kind"]]
        axes.axvspan(event["start"] / 60, event["end"] / 60, color=color, alpha=0.2)
for axes in (throughput, memory, descriptors):
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
descriptors.set_xlabel("Minutes")
descriptors.set_xlim(0, max(minutes))
patches = [Patch(color=color, alpha=0.2, label=name) for name, color in EVENT_COLORS.items()]
figure.legend(handles=patches, loc="outside upper center", ncols=len(patches), frameon=False)
figure.savefig(directory / "soak.svg", metadata={"Date": None})
