"""PostgreSQL loses no acknowledged row, whatever its storage, the command that created it, and the event.

A case takes a database of each kind of storage through every event, and four cases give each kind every entry
point. Clients write through both nodes all the time, so a second server or an empty one would acknowledge
rows that are missing in the end.
"""

import os
import time

import pytest

from integration.storage.data_site import ENTRY_POINTS, IMAGE, KINDS, open_site
from testkit.assertions import mentions
from testkit.sampling import draw_seeds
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
    # Once the worker reports that its tasks have ended, the others may start on either node.
    waiting = [kind for kind in site.ledgers if KINDS[kind].place and kind not in site.list_movable()]
    site.power_on()

    def has_waits():
        problems = str(site.manager.problems("mount_missing"))
        return all(f"{kind}_db.1" in problems for kind in waiting)

    wait_until(has_waits, what="status has the waits", every=0.5)
    for kind in waiting:
        assert "shoal node forget-mount w1 " in site.manager.shoal("service", "why", f"{kind}_db")
    site.mount_storage(site.worker)
    site.wait_writable(waiting, site.manager)
    assert [*site.disk.glob("*/*"), *site.share.glob("*/*")] == []


def drain(site):
    """The manager hasn't used the share yet, so only the leader knows that it should be mounted."""
    site.manager.host.run("umount", str(site.share))
    site.set_availability("w1", "drain")
    waiting = site.list_movable(place="share")
    wait_until(lambda: len(site.manager.problems("mount_missing")) == len(waiting), what="they wait", every=1)
    site.mount_share(site.manager)
    wait_until(lambda: not site.list_running(site.worker), what="the databases stop", every=1)
    expect_on_manager(site, site.list_movable())
    site.set_availability("w1", "active")


def update(site):
    for kind in site.ledgers:
        site.deploy(kind, version=2)

    def is_updated(kind):
        (task,) = site.manager.tasks(f"{kind}_db")
        return "VERSION=2" in task["Spec"]["ContainerSpec"]["Env"]

    wait_until(lambda: all(map(is_updated, site.ledgers)), what="the new version runs", seconds=150, every=1)


def partition(site):
    site.cluster.lab.unplug("w1")
    site.wait_for_worker("down")
    expect_on_manager(site, site.list_movable(has_lease=True))
    site.wait_writable(site.select(has_lease=False), site.worker)
    site.cluster.lab.plug("w1")


def power_loss(site):
    site.power_off()
    site.wait_for_worker("down")
    expect_on_manager(site, site.list_movable(has_lease=True))
    boot_with_late_mounts(site)


def reboot(site):
    site.power_off(is_clean=True)
    site.wait_for_worker("down")
    # Only a task with a lease stops before its node has ended the session, so only its end is known.
    expect_on_manager(site, site.list_movable(has_lease=True))
    boot_with_late_mounts(site)


@pytest.mark.soak
@pytest.mark.parametrize("shift", draw_seeds(len(ENTRY_POINTS)))
def test_no_acknowledged_row_is_lost(tmp_path_factory, shift):
    entry_points = {kind: ENTRY_POINTS[(n + shift) % len(ENTRY_POINTS)] for n, kind in enumerate(KINDS)}
    with open_site(tmp_path_factory.mktemp("t"), entry_points) as site:
        for event in (drain, power_loss, partition, update, reboot):
            event(site)
            site.assert_nothing_lost()
            site.gather_on_worker()
            rows = sum(len(ledger.acknowledged) for ledger in site.ledgers.values())
            print(f"{event.__name__}: all of {rows} rows are present with {entry_points}", flush=True)


@pytest.mark.soak
def test_a_database_on_shared_storage_is_writable_within_75_seconds_of_a_power_loss(tmp_path_factory):
    with open_site(tmp_path_factory.mktemp("t"), {"shared-lease": "docker_service"}) as site:
        lost_at = time.monotonic()
        site.power_off()
        site.wait_writable(site.ledgers, site.manager)
        outage = time.monotonic() - lost_at
        print(f"writable after {outage:.1f} s, at a load average of {os.getloadavg()[0]:.1f}")
        assert outage < 75
        boot_with_late_mounts(site)


def test_data_survives_a_power_loss_and_a_late_disk(tmp_path_factory):
    """CI's sample of the table, followed by the commands that end the waits for a volume and a mount."""
    with open_site(
        tmp_path_factory.mktemp("t"), {"local": "docker_service", "bound": "docker_stack"}
    ) as site:
        site.manager.set_down_after("3s")
        power_loss(site)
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
