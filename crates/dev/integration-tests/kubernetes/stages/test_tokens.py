"""Uses the pod that the stage `install` has started, after its first token has expired."""

import datetime
import secrets
import time

from environment import APP_NAMESPACE
from kubernetes_api import Pod, wait_for
from release import TOKEN_LIFETIME_SECONDS

# A server accepts a token for this long after its expiry, to allow for clock skew.
CLOCK_LEEWAY_SECONDS = 300


def test_a_volume_works_after_its_first_service_account_token_has_expired(release, measured):
    pod = Pod(release.cluster, APP_NAMESPACE, "long-lived")
    started = pod.state()["status"]["containerStatuses"][0]["state"]["running"]["startedAt"]
    started = datetime.datetime.fromisoformat(started).timestamp()
    time.sleep(max(0, started + TOKEN_LIFETIME_SECONDS + CLOCK_LEEWAY_SECONDS + 30 - time.time()))

    line = secrets.token_hex(8)
    pod.write("/data/long-lived.txt", line.encode())
    pod.sh(f"echo {line} >/tmp/input")

    def stored():
        return release.environment.stored_files("test", "long-lived.")

    assert stored()["txt"] == line.encode()
    wait_for("the open file's new line", lambda: stored()["log"].endswith(f"{line}\n".encode()))
    assert stored()["log"].startswith(b"first\n")
    assert pod.read("/tmp/errors") == b""
    assert len(release.mount_points(pod.uid)) == 1, "the mount was replaced"
    measured("age of a mount with 10-minute tokens", f"{(time.time() - started) / 60:.1f} min")
