"""Backups go to each kind of server, with keys in memory only, and errors say what is wrong with it."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.backup_settings import build_repository_url
from shoal_common.api.storage.volume_backups import BackupStore
from shoal_common.api.storage.volume_transfer import OperationResult
from testkit.assertions import mentions
from testkit.ports import free_port
from testkit.restic_repository import make_repository
from testkit.waits import is_listening, wait_until
from tests.unit.worker.volumes.backup.test_handler import SECRET, Node

SSHD = "/usr/sbin/sshd"
RCLONE = Path(__file__).parents[2] / ".engines" / "rclone" / "bin" / "rclone"
pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(shutil.which("restic") is None, reason="needs restic (apt-get install restic)"),
]
ADDRESS = ("127.0.0.1", free_port())
HOST = ":".join(map(str, ADDRESS))
CURES = {SSHD: "apt-get install openssh-server", RCLONE: "packaging/engines.sh rclone"}
SETTINGS = """
AuthorizedKeysFile {folder}/user.pub
HostKey {folder}/host
# The default key exchange takes most of the CPU time of a connection.
KexAlgorithms curve25519-sha256
ListenAddress {host}:{port}
PasswordAuthentication no
PermitRootLogin prohibit-password
PidFile none
StrictModes no
Subsystem sftp internal-sftp
UsePAM no
"""


@contextmanager
def serving(*command: str | Path, **environment: str) -> Iterator[None]:
    """Run a server of the test's own."""
    if shutil.which(command[0]) is None:
        pytest.skip(f"needs {Path(command[0]).name} ({CURES[command[0]]})")
    with subprocess.Popen(command, env={"PATH": os.environ["PATH"], **environment}) as server:
        try:
            wait_until(lambda: is_listening(ADDRESS), what=f"{command[0]} listens")
            yield
        finally:
            server.kill()


@pytest.fixture
def ssh(tmp_path: Path) -> Iterator[BackupStore]:
    with serve_sftp(tmp_path) as store:
        yield store


@contextmanager
def serve_sftp(tmp_path: Path) -> Iterator[BackupStore]:
    """A repository behind an SSH server of the test's own."""
    for name in ("host", "user"):
        subprocess.run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / name), check=True)
    host, port = ADDRESS
    (tmp_path / "settings").write_text(SETTINGS.format(folder=tmp_path, host=host, port=port))
    Path("/run/sshd").mkdir(exist_ok=True)
    with serving(SSHD, "-D", "-e", "-f", tmp_path / "settings"):
        yield BackupStore(
            url=f"sftp://root@{host}:{port}/{tmp_path}/far",
            environment={"RESTIC_PASSWORD": SECRET},
            create=True,
            ssh_key=(tmp_path / "user").read_text(),
            known_hosts=f"[{host}]:{port} {(tmp_path / 'host.pub').read_text()}",
        )


async def check(store: BackupStore, folder: Path) -> Node:
    """Save a volume, lose it, and restore it."""
    node = Node(folder)
    node.store = store
    (node.volume("data") / "file").write_text("kept")
    assert (await node.ask(ops.BackUp)).error == ""
    (node.volume("data") / "file").unlink()
    assert (await node.ask(ops.Restore)).error == ""
    assert (node.volume("data") / "file").read_text() == "kept"
    return node


async def test_a_volume_comes_back_from_a_host_behind_ssh(ssh: BackupStore, tmp_path: Path) -> None:
    node = await check(ssh, tmp_path)
    other_host = replace(ssh, known_hosts=ssh.known_hosts.replace("AAAA", "AAAB"))
    assert mentions((await node.ask(ops.BackUp, store=other_host)).error, "SSH host key", "changed")
    other_key = replace(ssh, ssh_key=(tmp_path / "host").read_text())
    assert mentions((await node.ask(ops.BackUp, store=other_key)).error, "authorized_keys")


async def test_a_volume_comes_back_from_a_rest_server(tmp_path: Path) -> None:
    make_repository(tmp_path / "far" / "volumes", SECRET)
    keys = {"RESTIC_PASSWORD": SECRET, "RESTIC_REST_USERNAME": "ann", "RESTIC_REST_PASSWORD": "p@ss/word"}
    with serving(
        RCLONE,
        "serve",
        "restic",
        "--addr",
        HOST,
        "--user",
        "ann",
        "--pass",
        "p@ss/word",
        tmp_path / "far",
        HOME=str(tmp_path),
    ):
        await check(
            BackupStore(url=build_repository_url(f"rest:http://{HOST}/volumes", keys), environment=keys),
            tmp_path,
        )


async def test_a_server_that_only_takes_new_data_is_named_and_not_its_keys(tmp_path: Path) -> None:
    make_repository(tmp_path / "far" / "volumes", SECRET)
    with serving(
        RCLONE, "serve", "restic", "--append-only", "--addr", HOST, tmp_path / "far", HOME=str(tmp_path)
    ):
        node = await check(
            BackupStore(url=f"rest:http://{HOST}/volumes", environment={"RESTIC_PASSWORD": SECRET}), tmp_path
        )
        assert (await node.ask(ops.BackUp)).error == ""
        assert mentions(
            (await node.ask(ops.PruneBackups, OperationResult, keep="1")).error, "--backup-keep all"
        )
        assert (await node.ask(ops.BackUp)).error == "", "the repository is not locked"


async def test_a_volume_comes_back_from_a_folder_in_a_bucket(tmp_path: Path) -> None:
    """The address has the server's port before the bucket, as those of MinIO."""
    make_repository(tmp_path / "far" / "volumes" / "of" / "us", SECRET)
    keys = {
        "RESTIC_PASSWORD": SECRET,
        "AWS_ACCESS_KEY_ID": "ann",
        "AWS_SECRET_ACCESS_KEY": "hidden",
    }  # without keys, restic asks the cloud
    store = BackupStore(url=f"s3:http://{HOST}/volumes/of/us", environment=keys)
    with serving(
        RCLONE,
        "serve",
        "s3",
        "--addr",
        HOST,
        "--auth-key",
        "ann,hidden",
        tmp_path / "far",
        HOME=str(tmp_path),
    ):
        node = await check(store, tmp_path)
        wrong_key = replace(store, environment={**keys, "AWS_SECRET_ACCESS_KEY": "other"})
        assert mentions(
            (await node.ask(ops.BackUp, store=wrong_key)).error, "rejected", "credentials", "--backup-keys"
        )
        other = replace(store, url=f"s3:http://{HOST}/other")
        assert mentions((await node.ask(ops.BackUp, store=other)).error, "no repository", other.url)
        encrypted = replace(store, url=f"s3:https://{HOST}/volumes")
        assert mentions((await node.ask(ops.BackUp, store=encrypted)).error, "s3:http://HOST:9000/BUCKET")
    assert "cannot reach the repository server" in (await node.ask(ops.Restore)).error
    assert (node.volume("data") / "file").read_text() == "kept"
