"""Reads the files in deploy/monitoring."""

import json
from pathlib import Path

import yaml

ROOT = Path(__file__).parents[4]
DIRECTORY = ROOT / "deploy" / "monitoring"


def read_yaml(name):
    return yaml.safe_load((DIRECTORY / name).read_text())


def alerts(rule_file):
    """Returns the rules of all groups in a parsed rule file."""
    return [rule for group in rule_file["groups"] for rule in group["rules"]]


def dashboard():
    return json.loads((DIRECTORY / "dashboard.json").read_text())


def dashboard_queries():
    """Returns the panel's title, the expression and the legend format of every query."""
    rows = dashboard()["panels"]
    # Grafana moves the panels of a collapsed row into that row.
    panels = rows + [panel for row in rows for panel in row.get("panels", [])]
    return [
        (panel["title"], target["expr"], target.get("legendFormat", ""))
        for panel in panels
        if panel["type"] != "row"
        for target in panel["targets"]
    ]
