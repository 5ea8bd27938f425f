"""A service gets a new version of its image from a real registry, and a deploy of the old file keeps it."""

from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import saved_image
from testkit.registry import push, serve_registry
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

STACK = """
services:
  web:
    image: {image}
    command: sleep 1000
    stop_grace_period: 0s
    deploy: {{labels: {{io.shoal.auto-update: minor}}, placement: {{constraints: [node.hostname==m1]}}}}
"""


def test_a_new_version_comes_and_stays(cluster: Cluster, manager: Daemon, tidy: None, tmp_path: Path) -> None:
    # The leader asks the registry, and may be another manager than the one that pulls.
    hosts = {daemon.name: daemon.host for daemon in (manager, cluster.leader())}
    with serve_registry([*hosts.values()], tmp_path / "registry") as registry:
        old, new = f"{registry}/web:1.0", f"{registry}/web:1.2"
        for version in ("1.0", "1.2", "2.0"):
            image = saved_image(tmp_path, "web", {"Env": ["PATH=/bin"]}, created="2026-05-01T00:00:00Z")
            push(manager.host, image, f"web:{version}")
        push(manager.host, saved_image(tmp_path, "web", {}), "web:1.3", platforms=("linux/s390x",))
        push(manager.host, saved_image(tmp_path, "web", {}, created="2021-05-01T00:00:00Z"), "web:1.20")
        file = tmp_path / "stack.yml"
        file.write_text(STACK.format(image=old))
        deploy = ("stack", "deploy", "--detach=true", "-c", str(file), "shop")
        manager.docker(*deploy)
        manager.shoal("swarm", "update", "--auto-update-at", "@every 1s")
        try:
            wait_until(lambda: new in manager.docker("service", "ls"), what="the new version is chosen")
        finally:
            manager.shoal("swarm", "update", "--auto-update-at", "off")
        manager.docker(*deploy)
        wait_until(lambda: manager.runs_image("shop_web", new), what="a task has replaced the old one")
        why = manager.shoal("service", "why", "shop_web")
        assert mentions(why, "web:1.20", "2021-05-01")
        assert mentions(why, "web:2.0", "--auto-update major")
        manager.docker("stack", "rm", "shop")
