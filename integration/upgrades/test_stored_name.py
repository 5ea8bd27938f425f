"""A cluster recovers from a service whose name froze each leader of the previous release."""

import subprocess
import tempfile
from pathlib import Path

import pytest

from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.images import FOREVER
from testkit.releases import extract_release
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
NAME = "ci_postgres-20270109114700-1799493406-12345-restore"
QUICK = ("--detach", "--no-resolve-image")


def is_frozen(daemon):
    try:
        daemon.docker("version", timeout=5)
    except subprocess.TimeoutExpired:
        return True
    return False


def list_images(daemon):
    return [task["Spec"]["ContainerSpec"]["Image"].partition("@")[0] for task in daemon.tasks(NAME)]


def test_upgraded_managers_finish_the_update_that_froze_them(tmp_path, archive):
    with (
        tempfile.TemporaryDirectory(prefix="frozen-") as directory,
        Cluster("frozen", Path(directory), source=extract_release("2.0.0", tmp_path / "old")) as cluster,
    ):
        cluster.bring_up(managers=3, workers=0, archive=archive, image="localhost/app:1")
        managers, leader = [*cluster.daemons.values()], cluster.leader()
        for daemon in managers:
            daemon.engine("tag", "localhost/app:1", "localhost/app:2")
        flags = ("--name", NAME, "--stop-grace-period", "0s")
        leader.docker("service", "create", *QUICK, *flags, "localhost/app:1", *FOREVER)
        leader.wait_running(NAME, 1)
        leader.docker("service", "update", *QUICK, "--image", "localhost/app:2", NAME, timeout=30)
        wait_until(lambda: is_frozen(leader), what="the old leader is frozen")

        for daemon in managers:
            daemon.kill()
            daemon.source = REPOSITORY
        for daemon in managers:
            daemon.start(wait=False)
        for daemon in managers:
            daemon.wait_ready()
        cluster.leader()
        wait_until(lambda: list_images(leader) == ["localhost/app:2"], what="the update is complete")
        for replicas, daemon in enumerate(managers, 2):
            daemon.docker("service", "scale", "--detach", f"{NAME}={replicas}", timeout=60)
            daemon.wait_running(NAME, replicas)
