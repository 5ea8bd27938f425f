"""A site stays up if its manager is upgraded during a probation or a hold."""

import tempfile
import time
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster
from testkit.releases import (
    PREVIOUS_RELEASE,
    extract_release,
    upgrade_stopped,
)
from testkit.versioned_site import IMAGE, VersionedSite, define_server
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]


@pytest.fixture
def cluster(tmp_path, archive):
    source = extract_release(PREVIOUS_RELEASE, tmp_path / "old")
    with (
        tempfile.TemporaryDirectory(prefix="midway-") as directory,
        Cluster("midway", Path(directory), source=source) as cluster,
    ):
        cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
        yield cluster


@pytest.fixture
def site(cluster, tmp_path):
    site = VersionedSite(cluster.daemons["m1"], cluster.client(), tmp_path, "shop")
    assert site.up(web=define_server("v1") | site.route())[0] == 0
    assert site.up(web=define_server("v2") | site.route())[0] == 0
    site.wait_for("v2")
    return site


def list_running(cluster, version):
    """Return the IDs of the version's running tasks, including a reserve."""
    tasks = (task for task in cluster.daemons["m1"].get("/tasks") if task["Status"]["State"] == "running")
    return [task["ID"] for task in tasks if f"echo -n {version} " in str(task["Spec"])]


def is_on_probation(cluster):
    return bool(cluster.daemons["m1"].get("/shoal/stacks/shop/deployments/current")["Probation"])


def test_good_release_on_probation_stays_live(cluster, site):
    (task,) = site.list_tasks("v2")
    with site.visit() as traffic:
        assert is_on_probation(cluster)
        upgrade_stopped(cluster.daemons["m1"])
        wait_until(lambda: not is_on_probation(cluster), what="the probation has ended", every=2)
    print(f"{len(traffic.samples)} requests")
    assert (traffic.failures, {sample.body for sample in traffic.samples}) == ([], {"v2"})
    assert [other["ID"] for other in site.list_tasks("v2")] == [task["ID"]]
    assert site.run("stack", "status", "shop")[0] == 0
    wait_until(lambda: not list_running(cluster, "v1"), what="the old version has stopped")
    assert "Revision 2 is live" in site.up(web=define_server("v2") | site.route())[1]
    assert [other["ID"] for other in site.list_tasks("v2")] == [task["ID"]]


def test_held_release_keeps_its_reserve(cluster, site):
    manager, worker = cluster.daemons["m1"], {"image": IMAGE, "init": True, "command": ["sleep", "9999"]}
    failing = define_server("v3", setup="(sleep 15; touch /crash) & true") | site.route()
    failing["x-shoal"]["update_reserve"] = True
    site.up(web=failing, worker=worker)  # the new service rules out a rollback
    wait_until(
        lambda: manager.problems("rollback_withheld"), what="the release is held", seconds=120, every=1
    )
    reserve = list_running(cluster, "v2")
    with site.visit() as traffic:
        upgrade_stopped(cluster.daemons["m1"])
        time.sleep(80)  # longer than a reserve stays beside a release that works
        assert manager.problems("rollback_withheld")
        assert list_running(cluster, "v2") == reserve != []
        assert site.run("rollback")[0] == 0
        site.wait_for("v2")
    print(f"{len(traffic.samples)} requests, failures: {traffic.failures}")
    assert len(traffic.failures) <= 6, "only a request that is in progress at a crash may fail"
    assert [task["ID"] for task in site.list_tasks("v2")] == reserve
