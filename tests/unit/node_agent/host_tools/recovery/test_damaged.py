"""Whatever file of the state directory is damaged, the node recovers or names the file and a remedy."""

import shutil
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from node_agent.manager_role import ROLE
from node_agent.membership.lifecycle import NodeLifecycle
from node_agent.state.damage import CorruptFileError
from node_agent.state.directory import StateDirectory
from shoal_common.aio.clock import ManualClock
from shoal_common.api.states import Role
from shoal_common.rpc.identity import parse_certificate
from shoal_common.system.raft_storage import StorageCorrupted
from testkit.file_corruption import DAMAGES, damage
from tests.unit.node_agent.host_tools.recovery.test_offline import founded, shoald
from worker.engines.discovery import read_chosen_engine
from worker.interfaces import EngineError

IDENTITY = ("node.json", "node.crt", "node.key", "roots.pem")


def start(root: Path) -> NodeLifecycle:
    """Do what the daemon does with its state directory when it starts."""
    state = StateDirectory(root)
    try:
        return NodeLifecycle(
            state, build=None, clean_up=None, get_role=lambda: ROLE, clock=ManualClock(), rng=Random(1)
        )
    finally:
        state.close()


def member(root: Path, **options: bool):
    made = founded(root, **options)
    (root / "swarm" / "addresses").write_text("10.0.0.1")
    return made


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "how"), list(zip(IDENTITY, ("missing", "empty", "truncated", "garbage"), strict=True))
)
def test_a_manager_rebuilds_its_identity_from_its_log(tmp_path: Path, name: str, how: str) -> None:
    made = member(tmp_path)
    damage(tmp_path / "swarm" / name, how)
    enrollment = start(tmp_path).enrollment
    assert replace(enrollment.metadata, managers=()) == replace(made.metadata, managers=())
    certificate = parse_certificate(enrollment.identity.certificate)
    assert (certificate.node_id, certificate.role) == (made.metadata.node_id, Role.MANAGER)
    assert start(tmp_path).enrollment == enrollment


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("name", IDENTITY)
def test_a_node_without_a_log_names_the_file(tmp_path: Path, name: str, how: str) -> None:
    member(tmp_path)
    shutil.rmtree(tmp_path / "swarm" / "raft")
    path = tmp_path / "swarm" / name
    damage(path, how)
    with pytest.raises(CorruptFileError) as raised:
        start(tmp_path)
    assert raised.value.path == path
    report = shoald(tmp_path, "recover")
    assert report.exit_code == 0
    assert f"{path} " in report.output
    assert "shoal swarm join --token TOKEN" in report.output


@pytest.mark.parametrize("how", DAMAGES)
def test_a_damaged_log_key_is_named_and_not_replaced(tmp_path: Path, how: str) -> None:
    member(tmp_path)
    path = tmp_path / "swarm" / "raft.key"
    damage(path, how)
    before = path.exists() and path.read_bytes()
    keys = start(tmp_path).state.keys
    if how not in ("garbage", "zeroed"):  # Any 32 bytes are a key, so only the log can tell.
        with pytest.raises(StorageCorrupted, match=r"raft\.key"):
            keys.ensure_log_key(bytes(32))
    assert (path.exists() and path.read_bytes()) == before
    assert str(path) in shoald(tmp_path, "recover").output


@pytest.mark.parametrize("how", DAMAGES)
def test_a_damaged_autolock_file_is_not_blamed_on_the_unlock_key(tmp_path: Path, how: str) -> None:
    member(tmp_path, locked=True)
    damage(tmp_path / "swarm" / "lock", how)
    with pytest.raises(CorruptFileError, match="swarm/lock"):
        start(tmp_path)
    assert "swarm/lock " in shoald(tmp_path, "recover").output


def test_a_locked_manager_rebuilds_its_key_when_it_is_unlocked(tmp_path: Path) -> None:
    made = member(tmp_path, locked=True)
    damage(tmp_path / "swarm" / "node.key", "truncated")
    life = start(tmp_path)
    life.unlock(made.bootstrap_config.unlock_key)
    assert life.role is Role.MANAGER
    assert b"PRIVATE KEY" not in (tmp_path / "swarm" / "node.key").read_bytes()


def test_an_invalid_format_file_is_named(tmp_path: Path) -> None:
    member(tmp_path)
    damage(tmp_path / "format", "garbage")
    with pytest.raises(CorruptFileError, match=f"rm {tmp_path}/format"):
        start(tmp_path)
    (tmp_path / "format").unlink()
    assert start(tmp_path).role is Role.MANAGER


@pytest.mark.parametrize("how", ["truncated", "garbage"])
def test_an_invalid_engine_address_is_named(tmp_path: Path, how: str) -> None:
    path = tmp_path / "engine.address"
    path.write_text("unix:///run/shoal/engine/docker.sock\n")
    damage(path, how)
    with pytest.raises(EngineError, match=f"rm {path}"):
        read_chosen_engine(path)
    assert f"rm {path}" in shoald(tmp_path, "recover").output
