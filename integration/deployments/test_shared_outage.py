"""Two releases stop being ready at once. Only the one whose previous version works is rolled back."""

import json
import time

import pytest

from integration.conftest import IMAGE
from integration.deployments.test_request_errors import start_cluster
from testkit.netlab import run_parallel
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

SCRIPT = "printf $$VERSION >/tmp/index.html; exec httpd -f -h /tmp"
CHECKS = {"good": "test ! -e /faults/outage", "bad": "test ! -e /faults/$$VERSION"}
"""The outage stands for a dependency that Shoal can't see."""


def test_late_rollback_takes_place_only_if_it_helps(archive, tmp_path):
    with start_cluster(archive, 1, name="holds", network="10.171.23") as cluster:
        manager, client = cluster.daemons["m1"], cluster.client()

        def deploy(name, version):
            web = {
                "image": IMAGE,
                "command": ["sh", "-c", SCRIPT],
                "environment": {"VERSION": version},
                "volumes": [f"{tmp_path}:/faults:ro"],
                "stop_grace_period": "0s",
                "deploy": {
                    "update_config": {"order": "start-first", "failure_action": "rollback", "monitor": "1s"}
                },
                "x-shoal": {
                    "web": {"routes": f"{name}.test=80", "plain": True},
                    "update_reserve": True,
                    "readiness": {"cmd": CHECKS[name], "interval": "1s", "timeout": "10s", "retries": 1},
                },
            }
            (file := tmp_path / f"{name}.yaml").write_text(json.dumps({"services": {"web": web}}))
            manager.shoal("stack", "deploy", "--detach=false", "--resolve-image=never", "-c", str(file), name)

        def wait_for_version(name, version):
            """Wait until the service has one task, and a visitor gets this version from it."""
            wait_until(lambda: len(manager.tasks(f"{name}_web")) == 1, what="one task remains", seconds=120)
            start = time.monotonic()
            with Traffic(
                client, [manager.address], port=80, host_name=f"{name}.test", keep_alive_clients=0, pause=0.2
            ) as visitor:
                wait_until(
                    lambda: version in {sample.body for sample in visitor.between(start, time.monotonic())},
                    what=f"{name} serves {version}",
                )
            assert manager.get(f"/services/{name}_web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] == [
                f"VERSION={version}"
            ]

        run_parallel(lambda name: deploy(name, "v1"), CHECKS)
        run_parallel(lambda name: deploy(name, "v2"), CHECKS)
        for fault in ("outage", "v2"):
            (tmp_path / fault).touch()
        wait_until(
            lambda: manager.problems("update_rolled_back"),
            what="a release is rolled back",
            seconds=120,
            every=1,
        )
        wait_for_version("bad", "v1")
        (tmp_path / "outage").unlink()
        wait_for_version("good", "v2")
        assert [item["State"] for item in manager.get("/shoal/stacks/good/deployments")] == ["successful"] * 2
