"""A service's data comes back from its nightly backup, on another node, and nothing else ever starts in its
place.
"""

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from manager.releases.facts import CONFIRMATION_PERIOD
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Daemon
from testkit.restic_repository import make_repository
from testkit.waits import wait_until
from worker.volumes.backup.restic import SHORT_ID_LENGTH

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
IMAGE = "shoal-lab"
MOUNT = "type=volume,source=ledger,target=/data,volume-label=io.shoal.sticky=true"


@pytest.fixture
def ledger(manager: Daemon, tmp_path: Path) -> Iterator[str]:
    """The node of a task with a volume, in a swarm with a repository in a folder of all nodes."""
    (tmp_path / "keys").write_text("RESTIC_PASSWORD=night\n")
    manager.shoal("secret", "create", "backup-keys", str(tmp_path / "keys"))
    manager.shoal(
        "swarm", "update", "--backup-repository", str(tmp_path / "repository"), "--backup-keys", "backup-keys"
    )
    flags = (
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--update-monitor",
        "1s",
        "--constraint",
        "node.role==worker",
    )
    manager.docker("service", "create", "--name", "ledger", *flags, "--mount", MOUNT, IMAGE, "sleep", "inf")
    yield home(manager)
    manager.remove_services()
    manager.shoal("swarm", "update", "--backup-repository", "", "--backup-keys", "")
    manager.docker("secret", "rm", "backup-keys")
    for name in ("w1", "w2"):
        manager.remove_volumes("ledger", node=name)


def home(manager: Daemon) -> str:
    (task,) = manager.wait_running("ledger", 1)
    return manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]


def run(manager: Daemon, command: str) -> str:
    """Run a command in the task's container."""
    (task,) = manager.wait_running("ledger", 1)
    return manager.docker("exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c", command)


@pytest.mark.parametrize("repository", ["existing", pytest.param("new", marks=pytest.mark.soak)])
def test_data_comes_back_from_the_repository_as_files_and_by_commands(
    manager: Daemon, ledger: str, tmp_path: Path, repository: str
) -> None:
    if repository == "existing":  # the key of a new one costs half a second for each run of restic
        make_repository(tmp_path / "repository", "night")
    other = "w2" if ledger == "w1" else "w1"
    run(
        manager,
        "echo monday > /data/book; echo secret > /data/hidden; chmod 600 /data/hidden; chown 7:8 "
        "/data/hidden",
    )
    manager.shoal(
        "service", "update", "--detach", "--backup-schedule", "@every 1s", "--backup-keep", "9", "ledger"
    )
    backups = wait_until(
        lambda: manager.shoal("volume", "backups", "--quiet", "ledger").split(),
        what="the schedule has saved the volume",
    )
    manager.shoal("service", "update", "--detach", "--backup-schedule", "off", "ledger")
    wait_until(
        lambda: run(manager, "echo tuesday > /data/book; echo more > /data/more; echo written"),
        what="the last scheduled backup no longer pauses the container",
    )
    assert (
        manager.shoal(
            "volume", "restore", "--backup", backups[-1], "--node", other, "--force", "ledger"
        ).splitlines()[-1]
        == "ledger"
    )
    assert home(manager) == other
    assert run(manager, "cat /data/book; stat -c '%a %u %g' /data/hidden; ls /data").split() == [
        "monday",
        "600",
        "7",
        "8",
        "book",
        "hidden",
    ]

    assert re.search(r"frozen for \d+\.\d\d s\b", manager.shoal("volume", "backup", "ledger")), (
        "the pause is reported"
    )

    commands = ("--backup-cmd", "cat /data/book", "--restore-cmd", "cat > /data/book")
    manager.shoal("service", "update", "--detach", *commands, "ledger")
    assert mentions(manager.shoal("volume", "backup", "ledger"), "7B", "output")
    run(manager, "echo wednesday > /data/book")
    manager.shoal("volume", "restore", "--force", "ledger")
    assert run(manager, "cat /data/book; ls /data").split() == ["monday", "book"], (
        "the new task began with an empty volume"
    )
    manager.shoal("volume", "restore", "--force", "--backup", "former", "ledger")
    assert run(manager, "cat /data/book") == "wednesday"


@pytest.mark.usefixtures("ledger")
def test_original_data_can_be_restored_after_restores_to_a_time_and_to_the_last_backup(
    manager: Daemon, tmp_path: Path
) -> None:
    make_repository(tmp_path / "repository", "night")
    run(manager, "echo saved > /data/book")
    manager.shoal("volume", "backup", "ledger")
    at = str(time.time())
    run(manager, "echo last > /data/book")
    manager.shoal("volume", "backup", "ledger")
    run(manager, "echo original > /data/book")
    with fails_with("no backups", "volume backups --all"):
        manager.shoal("service", "restore", "--at", "yesterday 14:00", "ledger")
    with fails_with("--yes"):
        manager.shoal("service", "restore", "--at", at, "ledger")
    manager.shoal("service", "restore", "--yes", "--at", at, "ledger")
    assert run(manager, "cat /data/book; echo later > /data/book") == "saved"
    manager.shoal("volume", "restore", "--force", "ledger")
    assert run(manager, "cat /data/book") == "last"

    _, _, later, original = list_backups(manager)
    manager.shoal("volume", "restore", "--force", "--backup", original, "ledger")
    assert run(manager, "cat /data/book") == "original"
    assert later in list_backups(manager)
    with fails_with(original, "volume backups"):
        manager.shoal("volume", "restore", "--force", "--backup", original, "ledger")


@pytest.mark.usefixtures("ledger")
@pytest.mark.parametrize(
    ("restore", "undo"),
    [
        pytest.param(("service", "restore", "--yes"), ("service", "restore", "--undo"), id="service"),
        pytest.param(
            ("volume", "restore", "--force"), ("volume", "restore", "--backup", "former"), id="volume"
        ),
    ],
)
def test_restore_fails_if_the_service_rejects_the_data_and_can_be_undone(
    manager: Daemon, tmp_path: Path, restore: tuple[str, ...], undo: tuple[str, ...]
) -> None:
    make_repository(tmp_path / "repository", "night")
    script = "sh -c 'test -e /data/bad && exit 3; exec sleep inf'"
    flags = ("--restart-delay", "100ms", "--update-monitor", "2s")
    manager.shoal("service", "update", *flags, "--args", script, "ledger")
    run(manager, "touch /data/bad")
    manager.shoal("volume", "backup", "ledger")
    run(manager, "rm /data/bad; echo later > /data/book")
    with fails_with("ledger", "exit (3)") as failure:
        manager.shoal(*restore, "ledger")
    assert failure.value.status == 2
    assert f"`shoal {' '.join(undo)} ledger`" in failure.value.output
    manager.shoal(*undo, restore[-1], "ledger")
    assert run(manager, "ls /data; cat /data/book").split() == ["book", "later"]


def list_backups(manager: Daemon, *flags: str) -> list[str]:
    return manager.shoal("volume", "backups", "--quiet", *flags, "ledger").split()


def inspect_ledger(manager: Daemon) -> dict:
    return next(volume for volume in manager.get("/shoal/volumes") if volume["Name"] == "ledger")


def deploy(
    manager: Daemon, path: Path, release: int, *flags: str, volume: str = "ledger", **options: object
) -> None:
    service = {
        "image": IMAGE,
        "command": ["sleep", "inf"],
        "stop_grace_period": "0s",
        "volumes": ["data:/data"],
        "deploy": {"labels": {"release": str(release)}, "placement": {"constraints": ["node.role==worker"]}},
        "x-shoal": options,
    }
    file = path / "books.yml"
    file.write_text(json.dumps({"services": {"db": service}, "volumes": {"data": {"name": volume}}}))
    manager.shoal("stack", "deploy", "--detach", "--resolve-image", "never", *flags, "-c", str(file), "books")


@pytest.mark.usefixtures("ledger")
def test_policy_outlives_deployments_rollbacks_and_the_stack(manager: Daemon, tmp_path: Path) -> None:
    make_repository(tmp_path / "repository", "night")
    manager.remove_services()
    deploy(manager, tmp_path, 1, backup_keep="1")
    manager.wait_running("books_db", 1)
    flags = ("--backup-schedule", "@yearly", "--backup-keep", "all", "--backup-cmd", "echo rows")
    manager.shoal("service", "update", "--detach", *flags, "books_db")
    deploy(manager, tmp_path, 2)
    assert manager.get("/services/books_db")["Shoal"]["BackupSchedule"] == "@yearly"
    manager.shoal("stack", "rollback", "--detach", "--to", "1", "books")
    assert mentions(manager.shoal("volume", "backup", "ledger"), "5B", "output")
    assert inspect_ledger(manager)["BackupPolicy"] == {"Schedule": "@yearly", "Keep": "all"}

    deploy(manager, tmp_path, 3, backup_schedule="off", backup_cmd="")
    assert "NextBackup" not in inspect_ledger(manager)
    assert mentions(manager.shoal("volume", "backup", "ledger"), "files")
    (note,) = (
        note for note in manager.get("/shoal/status")["Notes"] if note["Code"] == "backup_not_scheduled"
    )
    assert mentions(note["Title"], "ledger")
    manager.shoal("volume", "backup", "--schedule", "@daily", "ledger")
    wait_until(lambda: "NextBackup" in inspect_ledger(manager), what="backups are scheduled")

    deploy(manager, tmp_path, 4, backup_schedule="@every 1s")
    manager.shoal("stack", "rm", "books")
    before = set(list_backups(manager))
    assert len(before) >= 2
    wait_until(lambda: len(set(list_backups(manager)) - before) >= 2, what="the schedule continues")
    manager.shoal("volume", "backup", "--schedule", "off", "ledger")
    assert "NextBackup" not in inspect_ledger(manager)
    assert before < set(list_backups(manager))


@pytest.mark.usefixtures("ledger")
def test_default_retention_removes_only_the_backups_made_under_it(manager: Daemon, tmp_path: Path) -> None:
    make_repository(tmp_path / "repository", "night")

    def restic(*arguments: str) -> bytes:
        command = ("restic", "--no-cache", "--no-lock", "--repo", str(tmp_path / "repository"), *arguments)
        env = {**os.environ, "RESTIC_PASSWORD": "night"}

        def run() -> subprocess.CompletedProcess[bytes] | None:
            result = subprocess.run(command, env=env, capture_output=True, check=False)
            return None if b"already locked" in result.stderr else result

        # The node locks the repository to apply the retention policy after each backup.
        result = wait_until(run, what="the repository is unlocked")
        assert result.returncode == 0, result.stderr
        return result.stdout

    def add_backups(tags: list[str], count: int, hour: int = 10) -> set[str]:
        flags = ("--json", "--quiet", "--tag", ",".join(tags), "--time", f"2020-01-01 {hour}:00:00")
        outputs = (restic("backup", *flags, str(tmp_path / "keys")) for _ in range(count))
        return {json.loads(output.splitlines()[-1])["snapshot_id"][:SHORT_ID_LENGTH] for output in outputs}

    manager.shoal("volume", "backup", "ledger")
    tags = json.loads(restic("snapshots", "--json"))[0]["tags"]
    of_older_version = add_backups([tag for tag in tags if not tag.startswith("group=")], 2)
    of_other_cluster = add_backups([tag.replace("swarm=", "swarm=other") for tag in tags], 2)
    own = add_backups(tags, 10, hour=12)
    assert own & set(list_backups(manager))
    manager.shoal("volume", "backup", "ledger")
    wait_until(lambda: own - set(list_backups(manager)), what="the default policy is applied")
    assert of_older_version | of_other_cluster < set(list_backups(manager, "--all"))

    manager.shoal("volume", "backup", "--keep", "1", "ledger")
    manager.shoal("volume", "backup", "ledger")
    wait_until(lambda: len(list_backups(manager)) == 1, what="the new policy is applied")
    assert of_other_cluster < set(list_backups(manager, "--all"))


@pytest.mark.soak  # the deployment tests cover both rules on virtual time
@pytest.mark.usefixtures("ledger")
def test_rejected_restore_fails_neither_the_recent_release_nor_its_undo(
    manager: Daemon, tmp_path: Path
) -> None:
    def release(version: str) -> None:
        service = {
            "image": IMAGE,
            "command": ["sh", "-c", "test -e /data/bad && exit 3; exec sleep inf"],
            "environment": {"VERSION": version},
            "stop_grace_period": "0s",
            "volumes": ["data:/data"],
            "deploy": {"restart_policy": {"delay": "1s"}, "update_config": {"monitor": "4s"}},
        }
        file = tmp_path / "books.yml"
        file.write_text(json.dumps({"services": {"db": service}, "volumes": {"data": {"name": "ledger"}}}))
        flags = ("--detach=false", "--rollback-on-failure", "--resolve-image", "never")
        manager.shoal("stack", "deploy", *flags, "-c", str(file), "books")

    def execute(command: str) -> str:
        return manager.shoal("exec", "books_db", "sh", "-c", command).strip()

    make_repository(tmp_path / "repository", "night")
    run(manager, "touch /data/bad")
    manager.shoal("volume", "backup", "ledger")
    run(manager, "rm /data/bad")
    manager.remove_services()
    try:
        release("1")
        release("2")
        with fails_with("books_db", "exit (3)"):
            manager.shoal("service", "restore", "--yes", "books_db")
        time.sleep(CONFIRMATION_PERIOD + 10)  # a late failure would be rolled back by then
        # This update pauses, because its task rejects the data too.
        with fails_with("exit (3)"):
            manager.shoal("service", "update", "--force", "books_db")
        manager.shoal("service", "restore", "--undo", "--yes", "books_db")
        assert execute("echo $VERSION; ls /data") == "2"
    finally:
        manager.shoal("stack", "rm", "books")
