"""Secrets and configs are files for as long as a task uses them."""

import os
import resource
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedConfig, AssignedSecret
from shoal_common.api.secret_references import ConfigReference, FileTarget, SecretReference
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec
from shoal_common.kernel.mountinfo import find_containing_mount, parse_mountinfo
from tests.unit.worker.worker_fixtures import HOST, assigned
from worker.interfaces import Process
from worker.tasks.container_plan import InvalidTaskError
from worker.tasks.secrets_configs import FileSwapError, TaskFileManager, is_memory_backed

OWN = {"uid": str(os.geteuid()), "gid": str(os.getegid())}
SECRET = AssignedSecret(id="x1", version=1, name="db", data=b"hush")
CONFIG = AssignedConfig(id="f1", version=1, name="conf", data=b"a=1")
TASK = assigned(
    spec=ContainerSpec(
        image="app",
        secrets=(
            SecretReference(secret_id="x1", secret_name="db", file=FileTarget(name="pw", mode=0o400, **OWN)),
        ),
        configs=(
            ConfigReference(
                config_id="f1", config_name="conf", file=FileTarget(name="/etc/app", mode=0o555, **OWN)
            ),
        ),
    )
)


def supplied(folder: Path) -> TaskFileManager:
    dependencies = TaskFileManager(folder)
    dependencies.set_assigned({"x1": SECRET}, {"f1": CONFIG})
    return dependencies


def test_each_becomes_a_read_only_file_with_its_mode(tmp_path: Path) -> None:
    (secret, at, _), (config, where, read_only) = supplied(tmp_path).write(TASK, HOST)
    assert (at, where, read_only) == ("/run/secrets/pw", "/etc/app", True)
    assert (Path(secret).read_bytes(), Path(secret).stat().st_mode & 0o777) == (b"hush", 0o400)
    assert (Path(config).read_bytes(), Path(config).stat().st_mode & 0o777) == (b"a=1", 0o555)


@pytest.mark.root
def test_owners_are_those_that_the_container_sees(tmp_path: Path) -> None:
    """With dockerd's `userns-remap`: seen on 20.10 and 28.5, where a file of the host's root belongs to
    nobody.
    """
    dependencies = TaskFileManager(tmp_path, container_root=lambda: (200_000, 300_000))
    dependencies.set_assigned({"x1": SECRET}, {"f1": CONFIG})
    reference = SecretReference(
        secret_id="x1", secret_name="db", file=FileTarget(name="pw", uid="7", gid="8", mode=0o400)
    )
    task = assigned(spec=ContainerSpec(image="app", secrets=(reference,)))
    for asked, owner in ((task, (200_007, 300_008)), (replace(task, run=RunOptions(userns="host")), (7, 8))):
        status = Path(dependencies.write(asked, HOST)[0][0]).stat()
        assert (status.st_uid, status.st_gid) == owner


def test_nobody_else_on_the_host_can_look_into_the_folder(tmp_path: Path) -> None:
    supplied(tmp_path).write(TASK, HOST)
    assert (tmp_path / "t1").stat().st_mode & 0o777 == 0o700


def test_the_files_go_with_their_task(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    dependencies.write(TASK, HOST)
    dependencies.release("t1")
    assert list(tmp_path.iterdir()) == []


def test_files_of_tasks_that_nobody_knows_go(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    dependencies.write(TASK, HOST)
    (tmp_path / "stray").mkdir()
    dependencies.prune({"t1"})
    assert [folder.name for folder in tmp_path.iterdir()] == ["t1"]


def test_a_restarted_daemon_mends_a_file_in_place_as_the_container_has_it_bound(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    path = Path(dependencies.write(TASK, HOST)[0][0])
    inode = path.stat().st_ino
    path.chmod(0o600)
    path.write_bytes(b"changed")
    dependencies.verify(TASK, HOST)
    assert (path.read_bytes(), path.stat().st_ino, path.stat().st_mode & 0o777) == (b"hush", inode, 0o400)


def test_what_the_node_may_not_know_any_more_is_missing(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    assert dependencies.find_missing(TASK) == ()
    dependencies.set_assigned({}, {"f1": CONFIG})
    assert dependencies.find_missing(TASK) == ("secret db",)


def test_memory_is_told_from_disks() -> None:
    assert is_memory_backed(Path("/dev/shm"))
    assert not is_memory_backed(Path("/usr/bin"))


def test_the_file_system_of_a_folder_is_found_whatever_names_others_are_mounted_at() -> None:
    """A stick that was named in Latin-1 kept the daemon from starting, and a folder with an umlaut got a
    tmpfs more with each start.
    """
    lines = [
        b"1 0 8:1 / / rw - ext4 /dev/sda1 rw",
        "2 1 8:2 / /media/B\\040Müller rw - vfat /dev/sdb1 rw".encode("latin-1"),
        "3 1 0:5 / /srv/für\\040uns rw shared:7 - tmpfs tmpfs rw".encode(),
    ]
    mounts = parse_mountinfo(b"\n".join(lines))
    assert find_containing_mount("/srv/für uns/secrets", mounts).type == "tmpfs"
    assert find_containing_mount("/srv", mounts).type == "ext4"


def test_a_secret_that_finds_no_room_is_refused_and_not_cut_off(tmp_path: Path) -> None:
    """A file system that is nearly full takes a part, and refuses the next."""
    most, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2, hard))
    try:
        with pytest.raises(OSError, match="t1/0"):
            supplied(tmp_path).write(TASK, HOST)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, hard))


def test_a_task_that_came_over_with_files_of_its_own_is_left_alone(tmp_path: Path) -> None:
    supplied(tmp_path).verify(TASK, HOST)
    assert not any(path.is_file() for path in tmp_path.rglob("*"))


# -- other files for a task that runs ------------------------------------------------------------------------
PROCESS = Process(pid=7, started=7)
OTHER = {"x1": replace(SECRET, data=b"longer than before")}


class Container:
    """A task's files as its container has them: by what was bound into it, even if the path changes."""

    def __init__(self, folder: Path, *, refuses: bool = False) -> None:
        self._inside = folder / "inside"
        self._inside.mkdir()
        self._refuses = refuses
        self.bound: list[str] = []
        self.dependencies = TaskFileManager(folder / "files", swap=self._swap)
        self.dependencies.set_assigned({"x1": SECRET}, {"f1": CONFIG})
        for path, target, _ in self.dependencies.write(TASK, HOST):
            self._bind(Path(path), target)

    def _bind(self, source: Path, target: str) -> None:
        self.bound.append(target)
        (self._inside / Path(target).name).unlink(missing_ok=True)
        os.link(source, self._inside / Path(target).name)

    async def _swap(self, process: Process, source: Path, target: str) -> None:
        assert process == PROCESS
        if self._refuses:
            raise FileSwapError("an old kernel")
        self._bind(source, target)

    def read(self, target: str) -> bytes:
        return (self._inside / Path(target).name).read_bytes()


async def test_a_running_container_gets_what_changed_in_one_step_and_nothing_else(tmp_path: Path) -> None:
    container = Container(tmp_path)
    container.dependencies.set_assigned(OTHER, {"f1": CONFIG})
    await container.dependencies.reload(TASK, HOST, PROCESS)
    assert (container.read("/run/secrets/pw"), container.bound[2:]) == (
        b"longer than before",
        ["/run/secrets/pw"],
    )
    here = tmp_path / "files/t1"
    assert sorted(path.name for path in here.iterdir()) == ["0", "1"]
    assert ((here / "0").read_bytes(), (here / "0").stat().st_mode & 0o777) == (b"longer than before", 0o400)


async def test_a_new_file_has_the_label_by_which_its_container_may_read(tmp_path: Path) -> None:
    """SELinux is not needed for a label to be there."""
    container, secret = Container(tmp_path), tmp_path / "files/t1/0"
    label = b"system_u:object_r:container_file_t:s0:c1,c2"
    try:
        os.setxattr(secret, "security.selinux", label)
    except OSError as refused:
        pytest.skip(f"no labels here: {refused}")
    container.dependencies.set_assigned(OTHER, {"f1": CONFIG})
    await container.dependencies.reload(TASK, HOST, PROCESS)
    assert (secret.read_bytes(), os.getxattr(secret, "security.selinux")) == (b"longer than before", label)


@pytest.mark.parametrize("process", [PROCESS, None])
@pytest.mark.root
async def test_where_that_cannot_be_the_file_that_it_has_is_written(
    tmp_path: Path, process: Process | None
) -> None:
    container = Container(tmp_path, refuses=True)
    for data in (b"longer than before", b"short"):
        container.dependencies.set_assigned({"x1": replace(SECRET, data=data)}, {"f1": CONFIG})
        await container.dependencies.reload(TASK, HOST, process)
        assert container.read("/run/secrets/pw") == data
    assert sorted(path.name for path in (tmp_path / "files/t1").iterdir()) == ["0", "1"]


async def test_files_that_are_not_here_can_only_be_changed_in_one_step(tmp_path: Path) -> None:
    container = Container(tmp_path, refuses=True)
    container.dependencies.release("t1")
    with pytest.raises(InvalidTaskError, match=r"/run/secrets/pw .*an old kernel"):
        await container.dependencies.reload(TASK, HOST, PROCESS)
