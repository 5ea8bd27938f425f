"""A plain drain starts the replacement of a start-first service before it stops the task, unless it has data."""

import pytest

from integration.conftest import IMAGE
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
pytestmark = [pytest.mark.soak, pytest.mark.usefixtures("tidy")]


def test_a_plain_drain_follows_the_update_order(manager: Daemon) -> None:
    flags = ("--update-order", "start-first", "--constraint", "node.role==worker")
    manager.shoal("node", "update", "--availability", "pause", "w2")
    manager.shoal(*CREATE, "--name", "web", *flags, IMAGE, "sleep", "1d")
    manager.shoal(*CREATE, "--name", "side", "--companion-of", "web", IMAGE, "sleep", "1d")
    manager.shoal(
        *CREATE, "--name", "db", *flags, "--mount", "source=drained,target=/data", IMAGE, "sleep", "1d"
    )
    old = {name: manager.wait_running(name, 1)[0]["ID"] for name in ("web", "side", "db")}
    manager.shoal("node", "update", "--availability", "active", "w2")
    try:
        assert "per-service" in manager.shoal("node", "update", "--availability", "drain", "--dry-run", "w1")
        manager.docker("node", "update", "--availability", "drain", "w1")
        for name, overlaps in (("web", True), ("db", False), ("side", None)):
            task = f"/tasks/{old[name]}"
            wait_until(
                lambda task=task: manager.get(task)["Status"]["State"] in ("shutdown", "failed"),
                what=f"the old task of {name} stops",
            )
            (new,) = manager.wait_running(name, 1)
            started, stopped = new["Status"]["Timestamp"], manager.get(task)["Status"]["Timestamp"]
            assert overlaps in (None, started < stopped), name
    finally:
        manager.shoal("node", "update", "--availability", "active", "w1")
