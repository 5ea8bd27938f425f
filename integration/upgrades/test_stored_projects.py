"""The projects, logins and backups that earlier releases stored keep working. See integration/project_sample.py."""

import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from integration.project_sample import BACKUPS, NETWORK, SAMPLES, write_private, write_shop
from integration.state_sample import unpack
from shoal_common.api.features import FEATURE_LEVEL
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.registry import log_in, serve_registry
from testkit.releases import level, run_own_client
from testkit.waits import engine_start_lock, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


def load_images(node, archive):
    """Fill the engine while the node has no state, so that no task starts without its image."""
    data, saved = node.folder / "data", node.folder / "saved"
    data.rename(saved)
    data.mkdir()
    (saved / "engine").move_into(data)
    with engine_start_lock():
        node.start()
    node.engine("load", "-i", str(archive))
    node.stop()
    run(("rm", "-rf", *(str(path) for path in data.iterdir() if path.name != "engine")))
    for path in saved.iterdir():
        path.move_into(data)


@contextmanager
def start_node(release=""):
    """Start a node that reaches the samples' images, with a release's state or with none."""
    skip_without_dockerd()
    with (
        tempfile.TemporaryDirectory(prefix="stored-") as name,
        Cluster("stored", Path(name), network=NETWORK) as cluster,
    ):
        node = cluster.add("m1")
        if release:
            unpack(SAMPLES / release, "m1", node.folder / "data")
        if (SAMPLES / release / "images.tar.xz").exists():
            load_images(node, unpack(SAMPLES / release, "images", Path(name)) / "images.tar")
        with serve_registry([node.host], unpack(SAMPLES, "registry", Path(name) / "registry")):
            with engine_start_lock():
                node.start()
            if release:
                wait_until(lambda: level(node) == FEATURE_LEVEL, what="the feature level has risen")
            yield node


@pytest.fixture(autouse=True)
def backups():
    """Where the samples' recovery files expect their repository."""
    shutil.rmtree(BACKUPS, ignore_errors=True)
    yield BACKUPS
    shutil.rmtree(BACKUPS, ignore_errors=True)


def expect_shop(node, version):
    urls = (f"{node.address}:8080/{path}" for path in ("version", "data/book", "site/page", "key"))
    request = node.host.command("curl", "-sSf", "-m", "5", *urls)
    wait_until(lambda: run(request) == f"{version}\nmonday\npagekey", what=f"the shop serves {version}")


@pytest.mark.soak
@pytest.mark.parametrize("release", sorted(path.parent.name for path in SAMPLES.glob("*/m1.tar.xz")))
def test_project_keeps_its_data_and_containers_and_rolls_back(release, tmp_path):
    with start_node(release) as node:
        expect_shop(node, "v2")
        containers = wait_until(
            lambda: len(running := node.running().splitlines()) == 2 and running, what="both services run"
        )
        write_shop(tmp_path, "v2")
        run_own_client(node, "up", "-d", "--yes", cwd=tmp_path)
        assert node.running().splitlines() == containers
        node.shoal("stack", "rollback", "--to", "1", "shop")
        expect_shop(node, "v1")


@pytest.mark.soak
def test_saved_login_works_for_pulls_and_for_new_tags(tmp_path):
    with start_node("1.2.0") as node:
        node.shoal("service", "scale", "private_app=1")
        assert "TAG=1" in node.shoal("exec", "private_app.1", "env")
        write_private(tmp_path, 2, 1)
        run_own_client(node, "--config", log_in(tmp_path / "client", {}), "up", "-d", "--yes", cwd=tmp_path)
        assert "TAG=2" in node.shoal("exec", "private_app.1", "env")


@pytest.mark.parametrize("release", ["1.1.0", pytest.param("1.2.0", marks=pytest.mark.soak)])
def test_cluster_backup_is_restored(release, backups):
    unpack(SAMPLES / release, "backup", backups)
    with start_node() as node:
        report = node.shoal("cluster", "restore", str(backups / "recovery"), "--advertise-addr", node.address)
        assert mentions(" ".join(report.split()), "shop_data restored")
        expect_shop(node, "v2")
