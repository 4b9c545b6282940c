"""Changes and reverts the mounts in the values, with Helm and with `kubectl apply`.

These tests revoke the grants of all volumes for a moment, so they follow the stage `tokens`.
"""

import copy
import json
import re

import pytest

from environment import APP_NAMESPACE, RELEASE_NAMESPACE
from kubernetes_api import kubectl, run, wait_for
from release import inline_volume
from repository import CHART, guide_sections

OUTSIDER = f"oidc:system:serviceaccount:{APP_NAMESPACE}:outsider"
DEPLOYMENT = "deployment/arustio-apply"


@pytest.fixture
def values(release):
    """Returns the release's values, and restores them afterward."""
    original = release.values()
    yield copy.deepcopy(original)
    # Helm cannot change a field that `kubectl apply` has set, until the object is created again.
    kubectl("delete", "-n", RELEASE_NAMESPACE, DEPLOYMENT, "--cascade=foreground")
    command = release.helm_command("upgrade", "--wait", "--force-conflicts")
    run(*command, stdin=json.dumps(original).encode())


def with_grant(values, access):
    """Returns `values` with a grant for the outsider, and an option, on the mount /private."""
    changed = copy.deepcopy(values)
    [mount] = (mount for mount in changed["mounts"] if mount["path"] == "/private")
    mount["grants"] = [{"serviceAccount": f"{APP_NAMESPACE}/outsider", "access": access}]
    mount["options"]["audit_opens"] = True
    return changed


def apply_template(values):
    template = "helm", "template", "arustio", CHART, "-n", RELEASE_NAMESPACE, "-f-", "--skip-tests"
    kubectl("apply", "-f-", stdin=run(*template, stdin=json.dumps(values).encode()))


def wait_until_applied():
    kubectl("rollout", "status", "-n", RELEASE_NAMESPACE, DEPLOYMENT, "--timeout=5m")


def state(release):
    """Returns the grants, and the options of the mounts by their paths."""
    grants = {tuple(line.split()) for line in release.cli("admin", "grants").splitlines()[1:]}
    mounts = re.findall(r"^\S+ on (\S+).*((?:\n .*)*)", release.cli("fs", "mount", "-v"), re.M)
    return grants, {path: dict(re.findall(r"(\w+)=(.*)", details)) for path, details in mounts}


@pytest.mark.parametrize("tool", ["helm", "kubectl"])
def test_grants_and_options_follow_changes_and_reverts(release, values, tool):
    def deploy(values):
        if tool == "helm":
            release.helm("upgrade", values)
        else:
            apply_template(values)
            wait_until_applied()
        return state(release)

    grants, options = original = deploy(values)
    keys, server = release.keys(), release.pod("metadata-0")

    changed_grants, changed_options = changed = deploy(with_grant(values, "write"))
    assert changed_grants == grants | {(OUTSIDER, "/private", "write")}
    assert changed_options["/private"] == options["/private"] | {"audit_opens": "true"}
    assert deploy(values) == original
    assert deploy(values | {"mounts": []}) == (set(), options)
    assert deploy(with_grant(values, "write")) == changed
    if tool == "kubectl":
        # The last values win, even if earlier ones were never applied completely.
        for step in values | {"mounts": []}, with_grant(values, "read"):
            apply_template(step)
    assert deploy(values) == original
    assert (release.keys(), release.pod("metadata-0").uid) == (keys, server.uid)


def test_a_revoked_grant_fails_only_its_own_volumes_until_it_is_restored(values, apps, release):
    def stored():
        return release.environment.stored_files("private", f"{apps.name}/")

    release.helm("upgrade", with_grant(values, "write"))
    neighbor = apps.create_pod()
    pod = apps.start_pod("outsider", inline_volume("/private"), subPath=apps.name)
    pod.write("/data/before", b"before")
    # dd keeps its file open until /tmp/close exists, and reports the result of `close`.
    pod.sh("""
        (
            (echo unpublished; until [ -e /tmp/close ]; do sleep 0.1; done) |
                dd of=/data/open bs=1M || touch /tmp/failed
            touch /tmp/closed
        ) </dev/null >/dev/null 2>&1 &
        until [ -s /data/open ]; do sleep 0.1; done
    """)

    release.helm("upgrade", values)

    pod.sh("touch /tmp/close")
    wait_for("the close", lambda: "closed" in pod.sh("ls /tmp"))
    assert "failed" in pod.sh("ls /tmp")
    for script in "cat /data/before", "ls /data", "echo after >/data/after":
        assert re.search("Stale|Permission denied", pod.error_of(script))
    # dd has published the empty file by closing a duplicate of its descriptor.
    assert stored() == {"before": b"before", "open": b""}
    neighbor.wait_until_ready().sh(f"echo unaffected | dd of={apps.directory}")

    release.helm("upgrade", with_grant(values, "write"))

    assert pod.read("/data/before") == b"before"
    pod.write("/data/after", b"after")
    assert stored() == {"before": b"before", "open": b"", "after": b"after"}
    # The fixture then checks that the pod and its mount can be removed without the grant.
    release.helm("upgrade", values)


def test_a_service_account_gets_the_grants_of_its_group(apps, release, environment, values):
    [add_user] = guide_sections("text")["Groups of service accounts"]
    [mount] = (mount for mount in values["mounts"] if mount["path"] == "/private")
    mount["grants"] = [{"group": "research", "access": "write"}]
    release.helm("upgrade", values)

    environment.run_commands(add_user.replace("ml:trainer", f"{APP_NAMESPACE}:outsider"))

    try:
        pod = apps.start_pod("outsider", inline_volume("/private"))
        pod.write(f"/data/{apps.name}", b"contents")
        assert environment.stored_files("private")[apps.name] == b"contents"
        pod.sh(f"rm /data/{apps.name}")
        apps.delete_pods()
    finally:
        release.cli("admin", "user", "remove", OUTSIDER)
