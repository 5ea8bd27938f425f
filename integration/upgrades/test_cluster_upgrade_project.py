"""A project from 1.0.0 survives the upgrade, and each version's client works with the other's daemon."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE
from integration.upgrades.test_cluster_upgrade import level
from integration.upgrades.test_cluster_upgrade_from import extract_commit
from shoal_common.api.features import FEATURE_LEVEL
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]


@pytest.fixture
def node(tmp_path, archive):
    source = extract_commit("caf11fb", tmp_path / "old")
    with (
        tempfile.TemporaryDirectory(prefix="up-") as name,
        Cluster("upgrade-project", Path(name), source=source) as cluster,
    ):
        daemon = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
        daemon.set_heartbeat("20s")
        yield daemon


def test_project_can_be_redeployed_and_rolled_back_across_the_upgrade(node, tmp_path):
    old, new = node.source, REPOSITORY

    def shoal(client, line, code=0):
        command = (sys.executable, "-P", "-m", "cli.main", "-H", node.url, *line.split())
        env = {**os.environ, "PYTHONPATH": str(client), "PWD": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
        result = subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False, timeout=180
        )
        assert result.returncode == code, result.stdout + result.stderr

    def up(client, version, code=0):
        script = "exit 3" if code else f"echo {version} >/tmp/index.html; exec httpd -f -h /tmp"
        web = {"image": IMAGE, "init": True, "command": ["sh", "-c", script], "ports": ["8080:80"]}
        # Later versions treat each of these keys differently.
        legacy = {"command": [], "container_name": "legacy", "network_mode": "bridge", "ports": ["8081:80"]}
        services = {"web": web, "legacy": web | legacy | {"entrypoint": ["sh", "-c", "exec httpd -f"]}}
        (tmp_path / "compose.yaml").write_text(json.dumps({"name": "shop", "services": services}))
        shoal(client, "up -d", code)

    def visit():
        return node.shoal(
            "run", "--rm", "--network=host", IMAGE, "wget", "-qO-", f"{node.address}:8080"
        ).strip()

    up(old, "v1")
    for _ in range(2):
        up(new, "broken", code=2)
    up(new, "v2")
    containers = node.shoal("ps", "-q")

    node.stop()
    node.source = new
    node.start()
    wait_until(lambda: level(node) == FEATURE_LEVEL, what="the feature level has risen")
    for client in (new, old):
        up(client, "v2")
        assert (node.shoal("ps", "-q"), visit()) == (containers, "v2")

    up(old, "broken", code=2)
    shoal(old, "stack rollback shop")
    assert visit() == "v2"
    shoal(old, "service update --env-add A=1 shop_web")
    shoal(old, "stack history shop")
    shoal(new, "stack rollback --to 1 shop")
    assert visit() == "v1"
