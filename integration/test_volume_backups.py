"""A service's data comes back from its nightly backup, on another node, and nothing else ever starts in its
place.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
IMAGE = "shoal-lab"
MOUNT = "type=volume,source=ledger,target=/data,volume-label=io.shoal.sticky=true"


@pytest.fixture
def ledger(manager: Daemon, cluster: Cluster, tmp_path: Path) -> Iterator[str]:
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
        "--constraint",
        "node.role==worker",
    )
    manager.docker("service", "create", "--name", "ledger", *flags, "--mount", MOUNT, IMAGE, "sleep", "inf")
    yield home(manager, cluster)
    manager.remove_services()
    manager.shoal("swarm", "update", "--backup-repository", "", "--backup-keys", "")
    manager.docker("secret", "rm", "backup-keys")
    for name in ("w1", "w2"):
        manager.remove_volumes("ledger", node=name)


def home(manager: Daemon, cluster: Cluster) -> str:
    (task,) = manager.wait_running("ledger", 1)
    return next(
        name
        for name, daemon in cluster.daemons.items()
        if daemon.get("/info")["Swarm"]["NodeID"] == task["NodeID"]
    )


def run(manager: Daemon, command: str) -> str:
    """Run a command in the task's container."""
    (task,) = manager.wait_running("ledger", 1)
    return manager.docker("exec", task["Status"]["ContainerStatus"]["ContainerID"], "sh", "-c", command)


def test_data_comes_back_from_the_repository_as_files_and_by_commands(
    manager: Daemon, cluster: Cluster, ledger: str
) -> None:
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
    run(manager, "echo tuesday > /data/book; echo more > /data/more")
    assert (
        manager.shoal(
            "volume", "restore", "--backup", backups[-1], "--node", other, "--force", "ledger"
        ).splitlines()[-1]
        == "ledger"
    )
    assert home(manager, cluster) == other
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


def list_backups(manager: Daemon) -> list[str]:
    return manager.shoal("volume", "backups", "--quiet", "ledger").split()


@pytest.mark.usefixtures("ledger")
def test_final_backup_of_a_removed_service_deletes_no_backup(manager: Daemon, tmp_path: Path) -> None:
    make_repository(tmp_path / "repository", "night")
    manager.shoal("service", "update", "--detach", "--backup-keep", "all", "ledger")
    for _ in range(11):
        manager.shoal("volume", "backup", "ledger")
    manager.remove_services()
    # The second backup starts only after retention has been applied for the first.
    for _ in range(2):
        manager.shoal("volume", "backup", "ledger")
    assert len(list_backups(manager)) == 13
