"""Scrapes a real cluster with Prometheus, runs the dashboard's queries, and causes real faults.

The tests form one scenario and run in the order of this file. They share a cluster, because most
faults stay visible in the rules' time windows for minutes.
"""

import contextlib
import json
import math
import random
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

import deployed
from cluster import MIB, STORE_BUCKET, Cluster, open_url
from prometheus import Prometheus, free_address, wait_until

# These names must not appear in any metric.
TEAM, SCANNER, FLAKY, USER = "falcon-team", "heron-scans", "ibis-flaky", "ada-lovelace"
FILE_NAME = "kestrel"
# Enough files for every cache directory to hold some, with near certainty.
FILES = 96
FILE_BYTES = 64 << 10
VARIABLES = {"$job": "arustio", "$mount": ".*", "$__rate_interval": "1m", "$__range": "1h"}
HEALTHY, DEGRADED, UNAVAILABLE = 2, 1, 0
MEMBERS = "meta-1", "meta-2", "meta-3"
SETTINGS = {
    "ARUSTIO_BLOCK__MEMORY__CAPACITY": "64MiB",
    "ARUSTIO_BLOCK__DISK__MIN_FREE": "16MiB",
    # These make the leader notice a dead block node sooner.
    "ARUSTIO_METADATA__NODES__HEARTBEAT": "500ms",
    "ARUSTIO_METADATA__NODES__EXPIRY": "4s",
    # This avoids needless elections on a busy machine.
    "ARUSTIO_METADATA__RAFT__ELECTION_TIMEOUT": "1200ms",
}


def disks(cluster, name):
    """Returns the two cache directories of a server."""
    return [cluster.directory / f"{name}-disk{number}" for number in (1, 2)]


def add_disks(cluster):
    """Replaces the default cache directory of each server with its `disks`."""
    for name, node in cluster.nodes().items():
        entries = []
        for disk in disks(cluster, name):
            disk.mkdir()
            entries.append(f'{{ path = "{disk}", capacity = "128MiB" }}')
        config, setting = Path(node["config"]), f"directories = [{', '.join(entries)}]"
        config.write_text(config.read_text().replace('capacity = "1GiB"', setting))


def http_addresses(cluster):
    """Returns the HTTP address of each server, by its name."""
    return {name: node["http"] for name, node in cluster.nodes().items()}


@pytest.fixture(scope="module")
def cluster(path_option, tmp_path_factory):
    options = {"servers": len(MEMBERS), "settings": SETTINGS, "configure": add_disks}
    with Cluster(path_option("bin_dir"), tmp_path_factory.mktemp("cluster"), **options) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def stores(cluster):
    """The process of each mount's store, by the name of the mount."""
    processes = {}
    for mount in TEAM, SCANNER, FLAKY:
        processes[mount], endpoint = cluster.add_store(mount)
        cluster.mount_store(f"/{mount}", endpoint)
        s3 = endpoint.boto3()
        for number in range(1 if mount == FLAKY else FILES):
            data = random.randbytes(FILE_BYTES)
            s3.put_object(Bucket=STORE_BUCKET, Key=f"data/{FILE_NAME}-{number}", Body=data)
    return processes


@pytest.fixture(scope="module")
def prometheus(path_option, cluster, stores):
    prometheus = Prometheus(path_option("prometheus"), cluster, http_addresses(cluster).values())
    # Prometheus can only see the increase of a counter that it has scraped before.
    series = len(MEMBERS) * len(stores)
    prometheus.wait_for(f'count(arustio_clients_reads_total{{mount!="other"}}) >= {series}')
    return prometheus


def expand(expression):
    """Substitutes the variables in a dashboard query, as Grafana would."""
    return re.sub(r"\$\w+", lambda variable: VARIABLES[variable[0]], expression)


def stat(prometheus, title):
    """Returns the number that a panel of the dashboard shows."""
    [expression] = [query for name, query, _ in deployed.dashboard_queries() if name == title]
    result = prometheus.query(expand(expression))
    assert len(result) == 1, title
    return result[0][1]


def queries_without(prometheus, is_wanted):
    """Returns the dashboard queries that have never had a value that `is_wanted` accepts."""
    missing = []
    for title, expression, legend in deployed.dashboard_queries():
        series = prometheus.history(expand(expression))
        for labels, _ in series:
            assert set(re.findall(r"{{(\w+)}}", legend)) <= labels.keys(), (title, labels)
        if not any(math.isfinite(v) and is_wanted(v) for _, values in series for v in values):
            missing.append((title, expression))
    return missing


def firing(prometheus):
    """Returns the labels of the firing alerts by name, and checks that all rules evaluate."""
    alerts = {}
    for rule in prometheus.rules():
        assert rule["health"] == "ok", rule
        for alert in rule["alerts"]:
            assert not re.search("<error|<no value>|  ", alert["annotations"]["summary"]), alert
            alerts.setdefault(rule["name"], []).append(alert["labels"])
    return alerts


def wait_for_alerts(prometheus, *names, provoke=lambda: None):
    """Calls `provoke` until all the named alerts fire, and returns the labels of each."""

    def check():
        provoke()
        alerts = firing(prometheus)
        assert set(names) <= alerts.keys()
        return alerts

    return wait_until(check)


def wait_for_health(prometheus, status):
    def check():
        assert stat(prometheus, "Health") == status

    wait_until(check)


def wait_until_quiet(prometheus):
    def check():
        # An overloaded machine can cause elections.
        assert firing(prometheus).keys() <= {"ArustioFrequentElections"}

    wait_for_health(prometheus, HEALTHY)
    wait_until(check)


def find_leader(cluster, prometheus):
    """Returns the leader's name."""
    [(labels, _), *_] = prometheus.wait_for("arustio_meta_leading == 1")
    addresses = http_addresses(cluster).items()
    return next(name for name, address in addresses if address == labels["instance"])


def find_follower(cluster, prometheus):
    """Returns the name of a follower other than the first server, whose S3 endpoint is in use."""
    return min(set(MEMBERS[1:]) - {find_leader(cluster, prometheus)})


def read(cluster, mount, *flags):
    """Reads all files of a mount with the CLI."""
    cluster.run("arustio", *flags, "fs", "cp", "-rf", f"/{mount}/data", "local:copy")


def test_the_dashboard_shows_the_same_numbers_as_the_cli(cluster, prometheus):
    def get_report():
        # This also fails, and is retried, while a slow server makes the cluster degraded.
        return json.loads(cluster.run("arustio", "admin", "report", "--json"))

    # Prometheus has started after the requests that mounted the stores.
    before = wait_until(get_report)
    for _ in range(4):
        read(cluster, TEAM)

    def check():
        report = get_report()
        assert 0 < (report["hit_ratio"] or 0) < 1
        for title, key in [
            ("Hit ratio", "hit_ratio"),
            ("Bytes saved", "saved_bytes"),
            ("Requests saved", "saved_requests"),
        ]:
            expected = report[key] - (before[key] or 0)
            # `increase` extrapolates by up to one scrape interval.
            assert stat(prometheus, title) == pytest.approx(expected, rel=0.1), title

    wait_until(check)


def test_every_dashboard_query_returns_data_from_a_healthy_cluster(cluster, prometheus):
    cluster.run("arustio", "fs", "pin", f"/{TEAM}/data")
    cluster.run("arustio", "fs", "set-conf", f"/{SCANNER}", "cache.quota=2MiB")
    prometheus.wait_for(f"count(arustio_block_mount_quota_bytes) == {len(MEMBERS)}")
    s3 = cluster.endpoint.boto3()

    def check():
        read(cluster, SCANNER)
        s3.put_object(Bucket=SCANNER, Key=FILE_NAME, Body=bytes(MIB))
        s3.get_object(Bucket=SCANNER, Key=FILE_NAME)["Body"].read()
        assert queries_without(prometheus, lambda _: True) == []

    wait_until(check)


def test_every_dashboard_variable_has_values(prometheus):
    variables = deployed.dashboard()["templating"]["list"]
    values = {}
    for variable in (variable for variable in variables if variable["type"] == "query"):
        selector, label = re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]).groups()
        values[label] = {labels[label] for labels, _ in prometheus.wait_for(expand(selector))}
    assert values["job"] == {VARIABLES["$job"]}
    assert len(values["mount"] - {"other"}) >= 3


def test_every_metric_in_the_alert_rules_is_exported(prometheus):
    rules = deployed.alerts(deployed.read_yaml("alerts.yml"))
    expressions = " ".join(rule["expr"] for rule in rules)
    # A selector with a regular expression, such as one for errors, need not match yet.
    for selector in set(re.findall(r'arustio_\w+(?:\{\w+="\w+"\})?', expressions)):
        prometheus.wait_for(selector)


def test_the_dashboard_shows_an_unfinished_write(cluster, prometheus):
    command = "arustio", "fs", "copy-from-local", "-", f"/{SCANNER}/unfinished"
    with subprocess.Popen(command, env=cluster.env, stdin=subprocess.PIPE) as writer:
        # The CLI starts the upload when it has more than one part.
        writer.stdin.write(bytes(9 * MIB))
        writer.stdin.flush()

        def check():
            assert stat(prometheus, "Pending operations") > 0

        wait_until(check)


def test_no_alert_fires_for_a_healthy_cluster(prometheus):
    wait_until_quiet(prometheus)


def test_a_dead_leader_fires_alerts_until_it_is_back(cluster, prometheus):
    saved_bytes = stat(prometheus, "Bytes saved")
    leader = find_leader(cluster, prometheus)
    cluster.kill(leader)
    alerts = wait_for_alerts(
        prometheus,
        "ArustioServerDown",
        "ArustioMetadataServerDown",
        "ArustioBlockNodeDown",
        "ArustioClusterDegraded",
    )
    address = http_addresses(cluster)[leader]
    assert address in [labels["instance"] for labels in alerts["ArustioServerDown"]]
    wait_for_health(prometheus, DEGRADED)

    cluster.restart(leader)
    wait_until_quiet(prometheus)
    # The new leader's counters must neither repeat nor erase what the old one has counted.
    assert 0.6 < stat(prometheus, "Bytes saved") / saved_bytes < 1.6


def test_a_missing_disk_and_corrupt_blocks_fire_alerts(cluster, prometheus):
    name = find_follower(cluster, prometheus)
    corrupt, missing = disks(cluster, name)

    def read_all():
        read(cluster, TEAM)
        read(cluster, SCANNER)

    def block_files():
        # The node can delete a file at any time.
        with contextlib.suppress(FileNotFoundError):
            return [file for file in corrupt.rglob("*") if file.stat().st_size > FILE_BYTES]

    def has_blocks_on_disk():
        read(cluster, TEAM)
        assert block_files()

    wait_until(has_blocks_on_disk)
    cluster.kill(name)
    missing.rename(missing.with_suffix(".unmounted"))
    for file in block_files():
        file.write_bytes(file.read_bytes()[:-100] + b"\xa5" * 100)
    cluster.restart(name)

    names = "ArustioCacheDirectoryOff", "ArustioCacheCorruption"
    alerts = wait_for_alerts(prometheus, *names, provoke=read_all)
    for alert in names:
        assert [labels["instance"] for labels in alerts[alert]] == [http_addresses(cluster)[name]]


def test_an_unreachable_block_port_fires_an_alert(cluster, prometheus):
    prometheus.wait_for('absent(ALERTS{alertname="ArustioCacheUnreachable"})')
    name = find_follower(cluster, prometheus)
    cluster.kill(name)
    cluster.restart(name, {"ARUSTIO_FRAMES__ADVERTISE": free_address()})
    # A client on the node's host would use its UNIX socket.
    config = cluster.directory / "remote-client.toml"
    config.write_text("local.enabled = false")
    wait_for_alerts(
        prometheus,
        "ArustioCacheUnreachable",
        provoke=lambda: read(cluster, TEAM, "--config", config),
    )


def test_a_store_outage_fires_alerts_for_its_mount(cluster, prometheus, stores):
    # With cached metadata, the endpoint can find the bucket without its store.
    cluster.run("arustio", "fs", "set-conf", f"/{FLAKY}", "sync.interval=never")
    cluster.run("arustio", "fs", "ls", "-R", f"/{FLAKY}")
    stores[FLAKY].kill()
    s3 = cluster.endpoint.boto3(max_pool_connections=16)

    def put(number):
        with contextlib.suppress(ClientError):
            s3.put_object(Bucket=FLAKY, Key=f"{FILE_NAME}-{random.random()}-{number}", Body=b"x")

    names = "ArustioStoreErrors", "ArustioS3Errors"
    with ThreadPoolExecutor(16) as pool:
        alerts = wait_for_alerts(prometheus, *names, provoke=lambda: list(pool.map(put, range(16))))
    assert len(alerts["ArustioStoreErrors"]) == 1


def test_every_dashboard_query_has_been_above_zero(prometheus):
    def check():
        assert queries_without(prometheus, lambda value: value > 0) == []

    wait_until(check)


def test_metrics_contain_no_paths_users_or_store_names(cluster, prometheus):
    output = cluster.run("arustio", "admin", "user", "add", USER, "--admin")
    token = re.search(r"arustio_\S+", output)[0]
    cluster.run("arustio", "fs", "ls", f"/{TEAM}/data", env={"ARUSTIO_TOKEN": token})
    for address in http_addresses(cluster).values():
        with open_url(f"http://{address}/metrics") as response:
            text = response.read().decode()
        for name in TEAM, SCANNER, FLAKY, FILE_NAME, USER, token, "127.0.0.1", "s3://":
            assert name not in text
        values = set(re.findall(r'\w+="([^"]*)"', text))
        assert "GetObject" in values
        assert [value for value in values if not re.fullmatch(r"[\w.+-]+", value)] == []


def test_a_lost_majority_fires_the_critical_alert(cluster, prometheus):
    prometheus.wait_for('absent(ALERTS{alertname="ArustioNoLeader"})')
    leader = find_leader(cluster, prometheus)
    for name in set(MEMBERS) - {leader}:
        cluster.kill(name)
    wait_for_alerts(prometheus, "ArustioNoLeader")
    wait_for_health(prometheus, UNAVAILABLE)
