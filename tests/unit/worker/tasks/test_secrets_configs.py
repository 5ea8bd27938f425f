"""The files of a task's secrets and configs: permissions, cleanup, repair and hot reload."""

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


def test_secrets_and_configs_become_read_only_files_with_their_modes(tmp_path: Path) -> None:
    (secret, at, _), (config, where, read_only) = supplied(tmp_path).write(TASK, HOST)
    assert (at, where, read_only) == ("/run/secrets/pw", "/etc/app", True)
    assert (Path(secret).read_bytes(), Path(secret).stat().st_mode & 0o777) == (b"hush", 0o400)
    assert (Path(config).read_bytes(), Path(config).stat().st_mode & 0o777) == (b"a=1", 0o555)


@pytest.mark.root
def test_file_owners_are_mapped_into_the_user_namespace(tmp_path: Path) -> None:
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


def test_task_directory_is_accessible_only_to_its_owner(tmp_path: Path) -> None:
    supplied(tmp_path).write(TASK, HOST)
    assert (tmp_path / "t1").stat().st_mode & 0o777 == 0o700


def test_releasing_a_task_removes_its_files(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    dependencies.write(TASK, HOST)
    dependencies.release("t1")
    assert list(tmp_path.iterdir()) == []


def test_prune_removes_the_files_of_unknown_tasks(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    dependencies.write(TASK, HOST)
    (tmp_path / "stray").mkdir()
    dependencies.prune({"t1"})
    assert [folder.name for folder in tmp_path.iterdir()] == ["t1"]


def test_verify_repairs_a_modified_file_and_keeps_its_inode(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    path = Path(dependencies.write(TASK, HOST)[0][0])
    inode = path.stat().st_ino
    path.chmod(0o600)
    path.write_bytes(b"changed")
    dependencies.verify(TASK, HOST)
    assert (path.read_bytes(), path.stat().st_ino, path.stat().st_mode & 0o777) == (b"hush", inode, 0o400)


def test_unassigned_secret_is_reported_as_missing(tmp_path: Path) -> None:
    dependencies = supplied(tmp_path)
    assert dependencies.find_missing(TASK) == ()
    dependencies.set_assigned({}, {"f1": CONFIG})
    assert dependencies.find_missing(TASK) == ("secret db",)


def test_memory_backed_filesystem_is_distinguished_from_a_disk() -> None:
    assert is_memory_backed(Path("/dev/shm"))
    assert not is_memory_backed(Path("/usr/bin"))


def test_containing_mount_is_found_despite_non_ascii_mount_points() -> None:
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


def test_partial_write_of_a_secret_raises_an_error(tmp_path: Path) -> None:
    """A file system that is nearly full takes a part, and refuses the next."""
    most, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2, hard))
    try:
        with pytest.raises(OSError, match="t1/0"):
            supplied(tmp_path).write(TASK, HOST)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, hard))


def test_verify_creates_no_files_for_an_adopted_task(tmp_path: Path) -> None:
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


async def test_reload_atomically_swaps_only_changed_files(tmp_path: Path) -> None:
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


async def test_reloaded_file_keeps_its_selinux_label(tmp_path: Path) -> None:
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
async def test_reload_overwrites_the_file_if_it_cannot_be_swapped(
    tmp_path: Path, process: Process | None
) -> None:
    container = Container(tmp_path, refuses=True)
    for data in (b"longer than before", b"short"):
        container.dependencies.set_assigned({"x1": replace(SECRET, data=data)}, {"f1": CONFIG})
        await container.dependencies.reload(TASK, HOST, process)
        assert container.read("/run/secrets/pw") == data
    assert sorted(path.name for path in (tmp_path / "files/t1").iterdir()) == ["0", "1"]


async def test_reload_fails_if_the_file_cannot_be_swapped_and_is_missing_on_the_host(tmp_path: Path) -> None:
    container = Container(tmp_path, refuses=True)
    container.dependencies.release("t1")
    with pytest.raises(InvalidTaskError, match=r"/run/secrets/pw .*an old kernel"):
        await container.dependencies.reload(TASK, HOST, PROCESS)
