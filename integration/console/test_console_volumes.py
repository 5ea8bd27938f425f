"""A volume is kept with its task, saved, restored and moved by clicks alone."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from integration.console.tables import table_entries, table_rows
from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until


@pytest.fixture
def ledger(first: Daemon, swarm: Cluster, tmp_path: Path) -> Iterator[None]:
    """A task with an ordinary volume, in a swarm with a repository for backups."""
    keys = ("--backup-repository", str(tmp_path / "repository"), "--backup-keys", "backup-keys")
    first.shoal("secret", "create", "backup-keys", "-", stdin=b"RESTIC_PASSWORD=night\n")
    first.shoal("swarm", "update", *keys)
    flags = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s")
    flags += ("--label", "io.shoal.sticky=false")  # the test pins the volume itself
    mount = "type=volume,source=ledger,target=/data"
    first.docker(
        "service", "create", "--name", "ledger", *flags, "--mount", mount, "shoal-lab", "sleep", "inf"
    )
    run(first, "echo before > /data/page")
    yield
    first.remove_services()
    first.shoal("swarm", "update", "--backup-repository", "", "--backup-keys", "")
    first.docker("secret", "rm", "backup-keys")
    for name in swarm.daemons:
        first.remove_volumes("ledger", node=name)


def run(manager: Daemon, command: str) -> str:
    """Run a command in the task's container."""
    manager.wait_running("ledger", 1)
    return manager.shoal("exec", "ledger.1", "sh", "-c", command)


@pytest.mark.usefixtures("ledger")
@pytest.mark.soak
def test_a_volume_is_kept_saved_restored_and_moved(page: Page, first: Daemon) -> None:
    page.goto("/volumes")
    volume = table_entries(page, "Volumes").filter(has_text="tasks will be rescheduled with an empty volume")
    volume.get_by_role("button", name="Pin to node").click()
    page.get_by_role("button", name="Pin ledger to").click()
    volume = table_entries(page, "Volumes").filter(has_text="tasks are pinned here").filter(has_text="ledger")
    volume.get_by_role("button", name="Back up").click()
    expect(volume).to_contain_text("Last backup")

    run(first, "echo after > /data/page")
    volume.get_by_role("button", name="Restore, ledger").click()
    expect(volume.get_by_label("Backup").get_by_role("option")).to_have_count(1)
    expect(volume).to_contain_text(re.compile(r"ledger will stop .*The current data is kept for one day"))
    volume.get_by_role("button", name="Restore ledger", exact=True).click()
    wait_until(lambda: run(first, "cat /data/page") == "before", what="the backup's data is there")

    expect(volume).to_contain_text("Restored")
    volume.get_by_role("button", name="Move, ledger").click()
    target = volume.get_by_label("Target node").locator("option:checked").inner_text()
    volume.get_by_role("button", name=f"Move ledger to {target}").click()
    expect(
        volume.filter(has=page.get_by_role("cell", name=target, exact=True)).filter(has_text="Moved here")
    ).to_be_visible()
    assert run(first, "cat /data/page") == "before"


@pytest.mark.usefixtures("ledger")
@pytest.mark.soak
def test_restore_marks_and_skips_a_suspect_backup(page, first):
    run(first, "head -c 24000000 /dev/urandom > /data/large")
    first.shoal("volume", "backup", "ledger")
    run(first, "rm /data/*")
    with fails_with("--trust"):
        first.shoal("volume", "backup", "ledger")
    assert first.shoal("volume", "backups", "ledger").count("(suspect)") == 1
    page.goto("/volumes")
    volume = table_entries(page, "Volumes").filter(has_text="Backup suspect")
    volume.get_by_role("button", name="Restore, ledger").click()
    choice = volume.get_by_label("Backup")
    expect(choice.get_by_role("option").first).to_contain_text("may be unusable")
    expect(choice.locator("option:checked")).not_to_contain_text("may be unusable")
    volume.get_by_role("button", name="Restore ledger", exact=True).click()
    wait_until(lambda: run(first, "cat /data/page || true") == "before", what="the good backup is restored")


def test_a_volume_that_no_service_uses_is_removed(page: Page, first: Daemon) -> None:
    first.shoal("volume", "create", "left")
    page.goto("/volumes")
    volume = table_entries(page, "Volumes").filter(has_text="left")
    volume.get_by_role("button", name="Remove, left").click()
    expect(volume).to_contain_text("will be permanently deleted. There are no backups.")
    page.get_by_role("button", name="Remove left").click()
    expect(volume).to_have_count(0)
    assert "left" not in first.shoal("volume", "ls")


@pytest.mark.usefixtures("ledger")
@pytest.mark.soak
def test_volumes_page_shows_the_last_cluster_backup(page: Page, first: Daemon, tmp_path: Path) -> None:
    (tmp_path / "keys").write_text("RESTIC_PASSWORD=night\n")
    files = ("--credentials", str(tmp_path / "keys"), "--recovery-file", str(tmp_path / "recovery"))
    try:
        first.shoal("cluster", "backup", "enable", str(tmp_path / "repository"), *files)
        first.shoal("cluster", "backup", "verify")
        page.goto("/volumes")
        card = page.locator("section.card").filter(has_text="Cluster backup")
        expect(card).to_contain_text(re.compile(r"backup: \d+ \w+ ago.*verification: \d+ \w+ ago"))
        expect(card).not_to_contain_text("Not covered")
        page.goto("/settings?tab=backups")
        expect(page.locator("section.card:visible").first).to_contain_text("Last complete backup")
    finally:
        first.shoal("cluster", "backup", "disable")


@pytest.mark.usefixtures("ledger")
@pytest.mark.soak
def test_stack_page_backs_up_a_volume_and_lists_the_backup(page: Page, first: Daemon) -> None:
    text = b"""\
services:
  db: {image: shoal-lab, command: sleep inf, stop_grace_period: 0s, volumes: ["ledger:/data"]}
volumes: {ledger: {external: true}}
"""
    (task,) = first.tasks("ledger")
    first.shoal("volume", "set-primary", "ledger", task["NodeID"])
    first.shoal("stack", "deploy", "-d", "--resolve-image", "never", "-c", "-", "books", stdin=text)
    first.wait_running("books_db", 1)
    page.goto("/stacks/books?tab=backups")
    volumes = table_entries(page, "Volumes")
    expect(volumes).to_contain_text(["No backups"])
    volumes.get_by_role("button", name="Back up").click()
    expect(table_rows(page, "Backups")).to_contain_text([re.compile("ledger.*Files")])
    page.get_by_role("tab", name="Overview").click()
    expect(table_rows(page, "Services")).to_contain_text(["ledgerBacked up"])
