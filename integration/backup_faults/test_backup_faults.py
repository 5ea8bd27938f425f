"""Backups, verifications and restores tell the truth under each fault, and their advice works.

Each cell compares the restored bytes with what was written. BACKUP_RESTIC=newest selects the restic that
`packaging/engines.sh restic` installs.
"""

import os
import shutil
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import pytest

from integration.backup_faults.faults import FAULTS, OPERATIONS, Fault
from integration.backup_faults.site import (
    PASSWORD,
    PHOTO,
    Result,
    Site,
    read_volume,
    read_volumes,
    run,
    start_site,
)
from integration.storage.test_volume_full_disk import disk_of
from testkit.assertions import mentions
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.restic_repository import run_restic, write_lock
from testkit.sampling import sample_table
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(1500)]
LOCK_EXPIRY = 1800
RESTORE_COMMANDS = {
    "volume_restore": ("volume", "restore", "--force", "media"),
    "service_restore": ("service", "restore", "--yes", "shop"),
}
# A fault shows most in an operation that it makes fail.
SAMPLE = sample_table(
    (name, operation) for name, fault in FAULTS.items() for operation in fault.fails or ("backup",)
)


@pytest.fixture(scope="module")
def site():
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="bf-") as folder:
        if os.environ.get("BACKUP_RESTIC") == "newest":
            patch.setenv("PATH", str(REPOSITORY / ".engines" / "restic" / "bin"), prepend=":")
        with start_site(Path(folder)) as started:
            yield started


@pytest.mark.parametrize(
    ("name", "operation"),
    [
        pytest.param(
            name,
            operation,
            id=f"{operation}-{name}",
            marks=[
                pytest.mark.xdist_group(fault.group),
                *([] if (name, operation) in SAMPLE else [pytest.mark.nightly]),
            ],
        )
        for name, fault in FAULTS.items()
        for operation in OPERATIONS
    ],
)
def test_cell(site, name, operation):
    site.reset()
    FAULTS[name].cause(site)
    if operation == "backup":
        check_backup(site, name)
    elif operation == "verify":
        check_verification(site, name)
    else:
        check_restore(site, name, operation)


def assert_failed(fault: Fault, result: Result) -> None:
    assert result.status == 1
    assert mentions(result.output, *fault.mentions)
    assert "retain fewer backups" not in result.output


def check_backup(site: Site, name: str) -> None:
    old, fault, containers = site.old, FAULTS[name], site.list_containers()
    site.is_pristine = False
    written = read_volume(old, "media")
    if name == "exclusive_lock":
        shutil.rmtree(site.repository / "locks")
        write_lock(site.repository, site.master_key, is_exclusive=True, age=LOCK_EXPIRY - 15)
    if name in ("shared_lock", "denied_deletes"):
        run(old, "volume", "backup", "--keep", "1", "media", status=0)
    result = run(old, "volume", "backup", "media")
    if fault.expects_failure("backup", result):
        assert_failed(fault, result)
        assert mentions(run(old, "status", status=1).output, *fault.mentions)
        fault.repair(site, old, result)
        result = run(old, "volume", "backup", "media")
    assert result.status == 0
    if name == "exclusive_lock":
        assert mentions(result.output, "waiting", "locked by process 4242 on lost-host")
    if name == "shared_lock":
        # Retention now waits for the lock, which must delay no backup.
        run(old, "cluster", "backup", "run", status=0)
        shutil.rmtree(site.repository / "locks")
        wait_until(lambda: len(old.get("/shoal/backups?volume=media")) == 1, what="retention")
    if name == "denied_deletes":
        wait_until(
            lambda: "could not be removed" in run(old, "status").output, what="retention fails", every=2
        )
        site.server.start()
        run(old, "volume", "backup", "media", status=0)
        wait_until(lambda: "could not be removed" not in run(old, "status").output, what="retention", every=2)
    assert site.list_containers() == containers
    backup = old.get("/shoal/volumes/media/backup")["Backup"]["ID"]
    assert restore_with_restic(site, backup) == written


def restore_with_restic(site: Site, backup: str) -> dict[str, bytes]:
    with tempfile.TemporaryDirectory() as target:
        run_restic(site.repository, PASSWORD, "restore", "--no-lock", "--target", target, backup, check=False)
        root = Path(target, "_data")
        return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def check_verification(site: Site, name: str) -> None:
    old, fault, containers = site.old, FAULTS[name], site.list_containers()
    result = run(old, "cluster", "backup", "verify", "--all")
    if fault.expects_failure("verify", result):
        assert_failed(fault, result)
        assert "volume db" not in result.output
        status = run(old, "status", status=1).output
        assert mentions(status, *fault.mentions)
        assert ("damaged" in status) == name.endswith(("pack", "index", "snapshot"))
        fault.repair(site, old, result)
        result = run(old, "cluster", "backup", "verify", "--all")
    assert result.status == 0
    assert site.list_containers() == containers


def check_restore(site: Site, name: str, operation: str) -> None:
    fault, containers = FAULTS[name], site.list_containers()
    daemon = site.new if operation == "cluster_restore" else site.old
    command = RESTORE_COMMANDS.get(operation) or (
        *("cluster", "restore", site.recovery_file),
        *("--advertise-addr", daemon.address),
    )
    expected = {**site.latest, **({"db": site.current["db"]} if operation == "volume_restore" else {})}
    result = run(daemon, *command)
    if fault.expects_failure(operation, result):
        assert_failed(fault, result)
        assert site.list_containers() == containers, "the service kept running"
        assert read_volumes(site.old) == site.current
        wait_until(lambda: not any(disk_of(daemon).glob("*/.*.shoal/new")), what="nothing stays staged")
        if name == "server_hangs":
            assert "Waiting for the backup repository" in result.output
        if name.endswith("pack"):
            recover_from_damage(site, daemon, command, result, expected, uses_oracle=name == "damaged_pack")
            return
        if name == "rotated_credentials":  # the repair makes a newer backup
            before = ("--at", datetime.now(UTC).isoformat())
            selection = {"volume_restore": ("--backup", site.latest_id[:8]), "service_restore": before}
            command = (*command, *selection.get(operation, ()))
        fault.repair(site, daemon, result)
        result = run(daemon, *command)
    assert result.status == 0
    if name == "damaged_snapshot":
        assert site.latest_id[:8] in result.output, "the newer backup is not skipped silently"
        expected["media"] = site.older["media"]
    assert read_volumes(daemon) == expected
    daemon.wait_running("shop", 1)


def recover_from_damage(
    site: Site, daemon: Daemon, command, error: Result, expected, *, uses_oracle: bool
) -> None:
    """Take both ways that the error offers: an older backup, and the rest of the damaged one."""
    assert mentions(error.output, PHOTO, "--skip-damaged")
    assert "of volume db" not in error.output
    if daemon is site.new:
        assert read_volume(daemon, "db") == site.latest["db"], "the intact volume is restored"
        assert mentions(error.output, "db restored", "media failed")
        assert not daemon.tasks("shop")
        assert not (disk_of(daemon) / "media").exists()
        assert not any(volume.get("OldCopies") for volume in daemon.get("/shoal/volumes"))
    if uses_oracle or daemon is site.old:
        result = run(daemon, *command, "--skip-damaged", status=0)
        assert mentions(result.output, "without", PHOTO)
        assert ("partly restored" in result.output) == (daemon is site.new)
        # A missing pack also had the other new file.
        recovered = restore_with_restic(site, site.latest_id) if uses_oracle else site.older["media"]
        intact = {path: data for path, data in recovered.items() if site.latest["media"][path] == data}
        assert len(intact) == 2 + uses_oracle
        assert read_volumes(daemon) == {**expected, "media": intact}
    assert site.older_id[:8] in run(daemon, *error.find_command("shoal volume backups"), status=0).output
    older = error.find_command("shoal volume restore", ID=site.older_id[:8])
    assert "differ in age" in run(daemon, *older, "--force", status=0).output
    assert read_volumes(daemon) == {**expected, "media": site.older["media"]}
    daemon.wait_running("shop", 1)
    if daemon is site.new:
        assert mentions(run(daemon, *command, status=0).output, "media restored", "differ in age")
