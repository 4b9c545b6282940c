"""Runs Prometheus with the files in deploy/monitoring, and queries it."""

import json
import random
import socket
import time
import urllib.error
import urllib.parse

import yaml

import deployed
from cluster import open_url

# The interval of scrapes, of rule evaluations and of polls.
INTERVAL_SECONDS = 0.5
# It only turns a hang into a failure.
TIMEOUT_SECONDS = 180
# Below the kernel's ephemeral range, so that no outgoing connection takes a port, and below the
# range of `arustio-cluster`.
PORT_RANGE = range(10_000, 20_000)


def free_address():
    """Returns a loopback address on which nothing listens."""
    while True:
        port = random.choice(PORT_RANGE)
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) != 0:
                return f"127.0.0.1:{port}"


def wait_until(check):
    """Calls `check` until it raises no `AssertionError`, and returns its result."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(INTERVAL_SECONDS)


class Prometheus:
    """A Prometheus server that runs until `cluster` is closed.

    It uses the sample configuration with other targets and shorter intervals, and the alert rules
    without their `for` delays. alerts_test.yml covers those delays.
    """

    def __init__(self, program, cluster, targets):
        self._started_at = time.time()
        self._address = free_address()
        self._config = cluster.directory / "prometheus.yml"
        self._write_config(targets)
        rules = deployed.read_yaml("alerts.yml")
        for rule in deployed.alerts(rules):
            rule.pop("for", None)
        (cluster.directory / "alerts.yml").write_text(yaml.safe_dump(rules))
        process = cluster.start(
            "prometheus",
            program,
            f"--config.file={self._config}",
            f"--storage.tsdb.path={cluster.directory / 'prometheus'}",
            f"--web.listen-address={self._address}",
        )

        def is_ready():
            if process.poll() is not None:
                raise RuntimeError((cluster.directory / "prometheus.log").read_text())
            try:
                open_url(f"http://{self._address}/-/ready").close()
            except OSError as error:
                raise AssertionError(error) from error

        wait_until(is_ready)

    def query(self, expression):
        """Returns the labels and the current value of each series."""
        result = self._api("query", query=expression)["result"]
        return [(series["metric"], float(series["value"][1])) for series in result]

    def history(self, expression):
        """Returns the labels of each series, and its values since Prometheus started."""
        span = {"start": self._started_at, "end": time.time(), "step": INTERVAL_SECONDS}
        result = self._api("query_range", query=expression, **span)["result"]
        return [(one["metric"], [float(value) for _, value in one["values"]]) for one in result]

    def wait_for(self, expression):
        """Waits until `expression` has a result, and returns that."""

        def check():
            result = self.query(expression)
            assert result, f"no result for {expression}"
            return result

        return wait_until(check)

    def rules(self):
        """Returns the state of each alert rule, with its `name` and its active `alerts`."""
        return [rule for group in self._api("rules")["groups"] for rule in group["rules"]]

    def _write_config(self, targets):
        config = deployed.read_yaml("prometheus.yml")
        interval = f"{int(INTERVAL_SECONDS * 1000)}ms"
        config["global"] |= {"scrape_interval": interval, "evaluation_interval": interval}
        config["scrape_configs"][0]["static_configs"][0]["targets"] = list(targets)
        self._config.write_text(yaml.safe_dump(config))

    def _api(self, endpoint, **parameters):
        url = f"http://{self._address}/api/v1/{endpoint}?{urllib.parse.urlencode(parameters)}"
        try:
            with open_url(url) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise RuntimeError(f"{parameters}: {error.read().decode()}") from error
