"""A registry login that 1.2.0 saved works after the upgrade, for pulls and for new tags."""

import json
import os
import subprocess
import sys

import pytest

from integration.deployments.test_registry_failover import publish
from integration.upgrades.test_cluster_upgrade import level
from integration.upgrades.test_cluster_upgrade_from import extract_commit
from shoal_common.api.features import FEATURE_LEVEL
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.registry import REGISTRY, log_in, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]


def test_saved_login_survives_the_upgrade(tmp_path, tmp_path_factory):
    old, file = extract_commit("a1fab2bb3", tmp_path / "old"), tmp_path / "compose.yaml"

    def up(tag, replicas, *flags):
        """Deploy with the client of 1.2.0."""
        web = {"image": f"{REGISTRY}/private/app:{tag}", "command": "sleep 1000", "init": True}
        file.write_text(json.dumps({"name": "shop", "services": {"web": web | {"scale": replicas}}}))
        command = (sys.executable, "-P", "-m", "cli.main", "-H", node.url, *flags, "up", "-d")
        env = {**os.environ, "PYTHONPATH": str(old), "PWD": str(tmp_path), "XDG_CACHE_HOME": str(tmp_path)}
        subprocess.run(command, cwd=tmp_path, env=env, check=True, timeout=180)

    with Cluster("uplogin", tmp_path_factory.mktemp("ul"), source=old) as cluster:
        node = cluster.bring_up(managers=1, workers=0)
        with serve_registry([node.host], tmp_path / "registry"):
            for tag in (1, 2):
                publish(node, tmp_path, f"private/app:{tag}", Env=["PATH=/bin", f"TAG={tag}"])
            up(1, 0, "--config", str(log_in(tmp_path / "client")))
            node.stop()
            node.source = REPOSITORY
            node.start()
            wait_until(lambda: level(node) == FEATURE_LEVEL, what="the cluster is upgraded")
            node.shoal("service", "scale", "shop_web=1")
            assert "TAG=1" in node.shoal("exec", "shop_web.1", "env")
            up(2, 1, "--config", str(log_in(tmp_path / "client", {})))
            assert "TAG=2" in node.shoal("exec", "shop_web.1", "env")
