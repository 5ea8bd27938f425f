"""PostgreSQL loses no acknowledged row, whatever its storage, the command that created it, and the event.

A case is one event and one entry point, with a database for each kind of storage. Clients write through both
nodes all the time, so a second server or an empty one would acknowledge rows that are missing in the end.
"""

import os
import time
from itertools import product

import pytest

from integration.storage.data_site import ENTRY_POINTS, IMAGE, KINDS, open_site
from testkit.assertions import mentions
from testkit.sampling import sample_table
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1500)]


def expect_on_manager(site, kinds):
    """These databases move to the manager, and the others say what they are waiting for."""
    site.wait_writable(kinds, site.manager)
    time.sleep(3)  # a wrong replacement would have been created at the same time or earlier
    assert site.list_running(site.manager) == kinds
    for kind in site.ledgers.keys() - kinds:
        assert mentions(site.manager.shoal("service", "why", f"{kind}_db"), "w1", "shoal")


def boot_with_late_mounts(site):
    """Databases wait for the disk and the share, and never touch the directories beneath them."""
    moved = site.list_running(site.manager)
    waiting = [kind for kind in site.ledgers if KINDS[kind].place and kind not in moved]
    site.power_on()
    wait_until(
        lambda: len(site.manager.problems("mount_missing")) == len(waiting), what="status has the waits"
    )
    for kind in waiting:
        assert "shoal node forget-mount w1 " in site.manager.shoal("service", "why", f"{kind}_db")
    site.mount_storage(site.worker)
    site.wait_writable(waiting, site.manager)
    assert [*site.disk.glob("*/*"), *site.share.glob("*/*")] == []


def drain(site, _entry_point):
    site.set_availability("w1", "drain")
    wait_until(lambda: not site.list_running(site.worker), what="the databases stop")
    expect_on_manager(site, site.select(is_shared=True))
    site.set_availability("w1", "active")


def update(site, entry_point):
    for kind in site.ledgers:
        site.deploy(entry_point, kind, version=2)

    def is_updated(kind):
        (task,) = site.manager.tasks(f"{kind}_db")
        return "VERSION=2" in task["Spec"]["ContainerSpec"]["Env"]

    wait_until(lambda: all(map(is_updated, site.ledgers)), what="the new version runs")


def partition(site, _entry_point):
    site.cluster.lab.unplug("w1")
    site.wait_for_worker("down")
    expect_on_manager(site, site.select(has_lease=True))
    site.wait_writable(site.select(has_lease=False), site.worker)
    site.cluster.lab.plug("w1")


def power_loss(site, _entry_point):
    site.power_off()
    site.wait_for_worker("down")
    expect_on_manager(site, site.select(has_lease=True))
    boot_with_late_mounts(site)


def reboot(site, _entry_point):
    site.power_off(is_clean=True)
    site.wait_for_worker("down")
    expect_on_manager(site, site.select(is_shared=True))
    boot_with_late_mounts(site)


EVENTS = {event.__name__: event for event in (drain, update, partition, power_loss, reboot)}
CASES = [*product(EVENTS, ENTRY_POINTS)]
SAMPLE = sample_table(CASES)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("event", "entry_point"),
    [pytest.param(*case, marks=() if case in SAMPLE else pytest.mark.nightly) for case in CASES],
)
def test_no_acknowledged_row_is_lost(tmp_path_factory, event, entry_point):
    with open_site(tmp_path_factory.mktemp("t"), entry_point, KINDS) as site:
        EVENTS[event](site, entry_point)


@pytest.mark.soak
def test_a_database_on_shared_storage_is_writable_within_75_seconds_of_a_power_loss(tmp_path_factory):
    with open_site(tmp_path_factory.mktemp("t"), "docker_service", ["shared-lease"]) as site:
        lost_at = time.monotonic()
        site.power_off()
        site.wait_writable(site.ledgers, site.manager)
        outage = time.monotonic() - lost_at
        print(f"writable after {outage:.1f} s, at a load average of {os.getloadavg()[0]:.1f}")
        assert outage < 75
        boot_with_late_mounts(site)


def test_data_survives_a_power_loss_and_a_late_disk(tmp_path_factory):
    """CI's sample of the table, followed by the commands that end the waits for a volume and a mount."""
    with open_site(tmp_path_factory.mktemp("t"), "docker_stack", ["local", "bound"]) as site:
        site.manager.set_down_after("3s")
        power_loss(site, "docker_stack")
        site.manager.set_down_after()
        check_external_volume_and_removed_disk(site)


def check_external_volume_and_removed_disk(site):
    manager, usb = site.manager, site.directory / "usb"
    usb.mkdir()
    for node in (manager, site.worker):
        node.host.run("mount", "-t", "tmpfs", "usb", str(usb))
    site.create_bound_volume(manager, "uploads", usb)
    manager.docker(
        *("service", "create", "--detach", "--no-resolve-image", "--name", "web", "--mode", "global"),
        *("--stop-grace-period", "0s", "--restart-delay", "0s", "--mount", "source=uploads,target=/data"),
        *(IMAGE, "httpd", "-f"),
    )
    wait_until(
        lambda: "docker volume create" in manager.shoal("service", "why", "web"), what="the wait shows"
    )
    assert "uploads" not in site.worker.engine("volume", "ls")
    site.create_bound_volume(site.worker, "uploads", usb)
    manager.wait_running("web", 2)

    for node in (manager, site.worker):
        node.host.run("umount", str(usb))
        node.kill_container(node.engine("ps", "--quiet", "--filter", "name=web").strip())
        wait_until(lambda: manager.problems("mount_missing"), what="the task waits")
        manager.shoal("node", "forget-mount", node.name, str(usb))
        manager.wait_running("web", 2)
