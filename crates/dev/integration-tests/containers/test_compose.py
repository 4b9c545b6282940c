"""Checks the image, and runs each Compose file in deploy/ once, unmodified."""

import json
import re
import socket

from compose import (
    IMAGE,
    PASSWORD,
    SECRET,
    check_data_survives_down_and_up,
    check_logs_have_no_secret_or_warning,
    check_token_is_required,
    command_lines_during,
    error_of,
    sh,
    store_object,
    write_and_read,
)
from kubernetes_api import wait_for

SUBNET = "172.30.74"


def test_image_is_unprivileged_and_has_no_shell_or_secret():
    config = sh(f"docker inspect --format '{{{{json .Config}}}}' {IMAGE}")
    assert json.loads(config)["User"] == "10001:10001"
    history = sh(f"docker history --no-trunc {IMAGE}")
    assert not re.search("minioadmin|password|secret|access_key", config + history, re.I)

    paths = sh(f"docker export $(docker create {IMAGE}) | tar -t").split()
    ours = r".*/$|.*\.so|usr/local/bin/arustio|etc/(ssl/certs/ca-|passwd|group|nsswitch)"
    added_by_docker = r"\.dockerenv|dev/|etc/(host|mtab|resolv)"
    assert "usr/local/bin/arustio-csi" in paths
    assert not [path for path in paths if not re.match(f"{ours}|{added_by_docker}", path)]


def test_quick_start(host):
    assert "mounted s3://arustio on /data" in sh("docker-compose up -d; ./local/mount.sh")
    server = sh("docker-compose ps -q arustio").strip()
    wait_for("the health check", lambda: state(server)["Health"]["Status"] == "healthy")
    for port in 7413, 7414, 9001:
        socket.create_connection(("127.0.0.1", port)).close()

    # The CLI in the container needs no token, and can write to the container's /data.
    cli = "docker-compose exec -T arustio arustio"
    store_object("in").put(Body=b"content")
    sh(f"{cli} fs sync /data; {cli} fs copy-to-local /data/in /data/local")
    sh(f"{cli} fs copy-from-local /data/local /data/out")
    assert store_object("out").get()["Body"].read() == b"content"

    write_and_read("file")
    assert "127.0.0.1:7411" in sh("arustio fs location /data/file")
    check_token_is_required("127.0.0.1")
    error = error_of(f"MINIO_ROOT_PASSWORD={PASSWORD} ./local/mount.sh")
    assert "MINIO_ROOT_PASSWORD" in error
    assert PASSWORD not in error

    sh("docker-compose stop arustio")
    assert state(server)["ExitCode"] == 0
    assert "is mounted" in sh("docker-compose up -d; ./local/mount.sh")
    check_logs_have_no_secret_or_warning()
    check_data_survives_down_and_up()

    # mount.sh replaces the login of a deleted cluster.
    sh("docker-compose down --volumes; docker-compose up -d; ./local/mount.sh")
    write_and_read("file")


def test_sidecar(host, monkeypatch, tmp_path):
    sh("docker-compose up -d; ./local/mount.sh")
    store_object("in").put(Body=b"content")
    monkeypatch.setenv("COMPOSE_FILE", "docker-compose.yml:sidecar.yml")
    monkeypatch.setenv("ARUSTIO_SHARED", str(tmp_path / "shared"))
    sh("mkdir $ARUSTIO_SHARED; arustio fs sync /data; docker-compose up -d")

    read = "docker-compose exec -T reader cat /mnt/data/in"
    assert sh(read) == "content"
    sh("docker-compose exec -T -u 0 reader cp /mnt/data/in /mnt/data/out")
    assert store_object("out").get()["Body"].read() == b"content"

    sh("docker-compose kill mount; docker-compose start mount")
    wait_for("the reader to see the new mount", lambda: error_of(read) is None)

    sh("docker-compose stop reader mount")
    assert not list((tmp_path / "shared/data").iterdir()), "the directory is still mounted"


def test_cluster(host, monkeypatch, tmp_path):
    monkeypatch.setenv("COMPOSE_FILE", "cluster.yml")
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", "arustio-cluster")
    monkeypatch.setenv("ARUSTIO_SERVICE", "meta1")
    monkeypatch.setenv("MINIO_ROOT_USER", "test-user")
    monkeypatch.setenv("MINIO_ROOT_PASSWORD", PASSWORD)
    assert "MINIO_ROOT_PASSWORD" in error_of("env -u MINIO_ROOT_PASSWORD docker-compose up -d")

    sh("docker-compose run --rm key; docker-compose up -d")
    command_lines = command_lines_during("./local/mount.sh")
    assert "secret_access_key=" in command_lines
    assert not SECRET.search(command_lines)
    wait_for_cluster()
    write_and_read("file")
    assert f"{SUBNET}.2" in sh("arustio fs location /data/file")
    check_logs_have_no_secret_or_warning()
    for member in 11, 12, 13:
        check_token_is_required(f"{SUBNET}.{member}")

    # Block nodes have neither the cluster key nor access to the metadata. meta1 is the control.
    key = tmp_path / "cluster.key"
    sh(f"docker cp $(docker-compose ps -q meta1):/etc/arustio/cluster.key {key}")
    for service in "meta1", "block1", "block2", "block3":
        container = sh(f"docker-compose ps -q {service}").strip()
        search = f"(docker inspect {container}; docker cp {container}:/ -) | grep -qaFf {key}"
        assert error_of(search) == (None if service == "meta1" else ""), service
        error = error_of(f"docker exec {container} arustio --server {SUBNET}.11:7411 fs list")
        assert error is None if service == "meta1" else "error[Unauthenticated]" in error

    sh("docker-compose kill meta1")
    write_and_read("without-meta1")
    check_data_survives_down_and_up()
    wait_for_cluster()

    # A key rotation revokes the join token, so `up` must issue a new one for an empty block node.
    sh("arustio admin rotate-key; docker-compose rm --stop --force block3")
    sh("docker volume rm arustio-cluster_block3-data; docker-compose up -d")
    wait_for_cluster()
    write_and_read("after-rotation")


def state(container):
    return json.loads(sh(f"docker inspect {container}"))[0]["State"]


def wait_for_cluster():
    probes = " && ".join(
        f"ARUSTIO_HTTP__LISTEN={SUBNET}.{server}:7413 arustio-server health --ready"
        for server in (11, 12, 13, 21, 22, 23)
    )
    wait_for("all servers to be ready", lambda: error_of(probes) is None)
    wait_for("three block nodes", lambda: sh("arustio admin node list").count("serves") == 3)
