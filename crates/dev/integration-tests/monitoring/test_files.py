"""Checks of the files in deploy/monitoring that need no cluster."""

import re
import subprocess
from pathlib import Path

import yaml

import deployed

RULE_TESTS = Path(__file__).with_name("alerts_test.yml")
ALERTS = deployed.alerts(deployed.read_yaml("alerts.yml"))
ALERT_NAMES = {rule["alert"] for rule in ALERTS}


def test_promtool_accepts_the_configuration_and_its_rules(path_option):
    config = deployed.DIRECTORY / "prometheus.yml"
    subprocess.run([path_option("promtool"), "check", "config", config], check=True)


def test_alerts_fire_at_their_thresholds_and_after_their_delays(path_option):
    subprocess.run([path_option("promtool"), "test", "rules", RULE_TESTS], check=True)


def test_every_alert_fires_in_a_rule_test():
    expected = str(yaml.safe_load(RULE_TESTS.read_text())["tests"])
    assert set(re.findall(r'alertname="(\w+)"', expected)) == ALERT_NAMES


def test_every_alert_has_a_severity_a_summary_and_a_fix():
    for rule in ALERTS:
        assert rule["labels"]["severity"] in ("warning", "critical"), rule
        assert rule["annotations"].keys() == {"summary", "description"}, rule


def test_the_guide_lists_every_alert_with_its_severity_and_delay():
    guide = (deployed.ROOT / "docs/operations/monitoring.md").read_text()
    rows = re.findall(r"^\| `(Arustio\w+)` \| (\w+) \| (\w+) \|", guide, re.M)
    assert rows == [
        (rule["alert"], rule["labels"]["severity"], rule.get("for", "none")) for rule in ALERTS
    ]


def test_every_dashboard_selector_is_limited_to_one_cluster():
    for title, expression, _ in deployed.dashboard_queries():
        assert not re.search(r'arustio_\w+\b(?!\{job="\$job")', expression), title
