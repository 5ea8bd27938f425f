"""The state folder belongs to one daemon, holds an identity whole or not at all, and is empty of the swarm
after leaving.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from shutil import rmtree

import msgspec
import pytest
from msgspec.structs import replace

from manager.ca.authority import create_root_ca, issue_node_certificate
from manager.raft.open_storage import open_storage
from node_agent.state.directory import NodeMetadata, StateDirectory
from node_agent.state.key_files import SwarmLocked
from node_agent.state.keylock import WrongUnlockKey, format_unlock_key
from node_agent.state.quarantine import list_quarantined_logs
from shoal_common.api.errors import Conflict, Internal
from shoal_common.api.network.wireguard import WireGuardSettings
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from testkit.assertions import raises_code
from worker.data_plane.wireguard.tunnel import SavedMeshState

NODE = NodeMetadata(
    node_id="n" * 25,
    cluster_id="c" * 25,
    listen_addr="0.0.0.0:2377",
    advertise_addr="10.0.0.1:2377",
    data_path_addr="10.0.0.1",
)


NOW = 1_700_000_000 * 10**9


def identity() -> Identity:
    authority = create_root_ca(
        generate_private_key(), cluster_id=NODE.cluster_id, now=1_700_000_000, serial=1
    )
    key = generate_private_key()
    certificate = issue_node_certificate(
        authority,
        create_csr(key),
        node_id=NODE.node_id,
        role=Role.MANAGER,
        cluster_id=NODE.cluster_id,
        now=1_700_000_000,
        lifetime=9,
        serial=2,
    )
    return Identity(key=key, certificate=certificate, roots=authority.certificate)


def test_a_second_daemon_is_refused(tmp_path: Path) -> None:
    first = StateDirectory(tmp_path)
    with raises_code(Conflict, "data_root_in_use"):
        StateDirectory(tmp_path)
    first.close()
    StateDirectory(tmp_path).close()


def test_who_we_are_survives_a_restart_and_is_private(tmp_path: Path) -> None:
    folder, me = StateDirectory(tmp_path), identity()
    folder.save_identity(me)
    folder.save_metadata(NODE)
    assert folder.load() == (NODE, me)
    assert (tmp_path.stat().st_mode & 0o777, (tmp_path / "swarm/node.key").stat().st_mode & 0o777) == (
        0o700,
        0o600,
    )
    folder.close()


def test_a_crash_between_key_and_facts_is_no_identity(tmp_path: Path) -> None:
    folder = StateDirectory(tmp_path)
    folder.save_identity(identity())
    assert folder.load() is None
    folder.close()


def test_a_damaged_identity_is_named(tmp_path: Path) -> None:
    folder = StateDirectory(tmp_path)
    folder.save_identity(identity())
    folder.save_metadata(NODE)
    (tmp_path / "swarm/node.json").write_text("{")
    with raises_code(Internal, "state_file_corrupted"):
        folder.load()
    folder.close()


def test_a_node_finds_its_tunnel_again_after_an_older_version_ran(tmp_path: Path) -> None:
    """That one knows no tunnels, and writes node.json without it."""
    settings = WireGuardSettings(subnet="10.9.0.0/20", number=3, configured_endpoints=("203.0.113.3:51820",))
    inside = replace(NODE, advertise_addr="10.9.0.3:2377")
    folder = StateDirectory(tmp_path)
    folder.save_metadata(inside)
    folder.wireguard_file.write_bytes(msgspec.json.encode(SavedMeshState(keys=("k",), settings=settings)))
    assert folder.load_metadata() == replace(inside, tunnel=settings)
    folder.save_metadata(NODE)
    assert folder.load_metadata() == NODE, "the swarm has left its tunnel"
    folder.close()


def test_after_leaving_nothing_of_the_swarm_stays(tmp_path: Path) -> None:
    folder = StateDirectory(tmp_path)
    folder.save_identity(identity())
    folder.save_metadata(NODE)
    key = folder.keys.ensure_log_key(b"k" * 32)
    assert folder.keys.ensure_log_key(b"x" * 32) == key
    folder.remove_swarm_state()
    assert folder.load() is None
    assert sorted(path.name for path in tmp_path.iterdir()) == ["format", "lock"]
    folder.close()


def test_a_folder_of_the_first_format_is_refused_by_its_version_from_now_on(tmp_path: Path) -> None:
    """That one would read a log without its newest entries."""
    (tmp_path / "format").write_text("1")
    StateDirectory(tmp_path).close()
    assert (tmp_path / "format").read_text() == "2"


def test_the_state_of_a_newer_version_is_left_alone(tmp_path: Path) -> None:
    StateDirectory(tmp_path).close()
    (tmp_path / "format").write_text("99")
    with raises_code(Internal, "unsupported_state_format", format="99"):
        StateDirectory(tmp_path)


# -- the log -------------------------------------------------------------------------------------------------
def has_log(folder: StateDirectory) -> None:
    open_storage(folder.raft_dir, key=folder.keys.ensure_log_key(b"d" * 32), cluster=NODE.cluster_id).close()


def test_a_manager_knows_that_its_log_was_taken_away(tmp_path: Path) -> None:
    folder, _ = manager(tmp_path)
    assert not folder.has_lost_log, "there never was one"
    has_log(folder)
    folder.mark_log_created()
    assert not folder.has_lost_log
    data = folder.raft_dir / "log" / "data.mdb"
    data.write_bytes(b"")
    assert folder.has_lost_log
    rmtree(folder.raft_dir)
    folder = restarted(folder)
    assert folder.has_lost_log
    snapshots = folder.raft_dir / "snapshots"
    snapshots.mkdir(parents=True)
    folder.reset_log()
    assert not folder.has_lost_log
    assert not folder.raft_dir.exists(), "a snapshot that outlived its log is nothing to begin from"
    folder.close()


@pytest.mark.parametrize(
    "gives_up",
    [
        StateDirectory.remove_raft_state,
        partial(StateDirectory.quarantine_raft_log, now=NOW),
        StateDirectory.remove_swarm_state,
    ],
)
def test_a_log_that_was_given_up_is_not_missed(
    tmp_path: Path, gives_up: Callable[[StateDirectory], None]
) -> None:
    folder, _ = manager(tmp_path)
    has_log(folder)
    folder.mark_log_created()
    gives_up(folder)
    assert not folder.has_lost_log
    folder.close()


# -- the lock ------------------------------------------------------------------------------------------------
KEY, OTHER = format_unlock_key(bytes(range(32))), format_unlock_key(bytes(32))


def manager(root: Path) -> tuple[StateDirectory, Identity]:
    folder, me = StateDirectory(root), identity()
    folder.save_identity(me)
    folder.save_metadata(NODE)
    assert folder.keys.ensure_log_key(b"d" * 32) == b"d" * 32
    return folder, me


def restarted(folder: StateDirectory) -> StateDirectory:
    folder.close()
    return StateDirectory(folder.root)


def test_a_locked_managers_keys_are_on_no_disk_in_the_clear(tmp_path: Path) -> None:
    folder, me = manager(tmp_path)
    folder.keys.lock(KEY)
    for file in (tmp_path / "swarm").iterdir():
        assert b"PRIVATE KEY" not in file.read_bytes()
        assert b"d" * 32 not in file.read_bytes()
    assert not folder.keys.is_locked, "this daemon was given the key"
    assert (folder.load(), folder.keys.ensure_log_key(b"")) == ((NODE, me), b"d" * 32)
    folder.close()


def test_a_restarted_manager_is_locked_until_the_key_is_given(tmp_path: Path) -> None:
    folder, me = manager(tmp_path)
    folder.keys.lock(KEY)
    folder = restarted(folder)
    assert folder.keys.is_locked
    assert folder.load_metadata() == NODE
    assert folder.read_role() is Role.MANAGER
    for refused in (
        folder.load,
        lambda: folder.keys.ensure_log_key(b""),
        lambda: folder.save_identity(me),
        lambda: folder.keys.lock(OTHER),
        folder.keys.remove_lock,
    ):
        with pytest.raises(SwarmLocked):
            refused()
    with pytest.raises(WrongUnlockKey):
        folder.keys.unlock(OTHER)
    assert folder.keys.is_locked
    folder.keys.unlock(KEY)
    assert (folder.keys.is_locked, folder.load(), folder.keys.ensure_log_key(b"")) == (
        False,
        (NODE, me),
        b"d" * 32,
    )
    folder.close()


def test_another_unlock_key_takes_the_place_of_the_first(tmp_path: Path) -> None:
    folder, me = manager(tmp_path)
    folder.keys.lock(KEY)
    folder.keys.lock(OTHER)
    assert (
        folder.keys.is_locked_with(KEY),
        folder.keys.is_locked_with(OTHER),
        folder.keys.is_locked_with(""),
    ) == (False, True, False)
    folder = restarted(folder)
    with pytest.raises(WrongUnlockKey):
        folder.keys.unlock(KEY)
    folder.keys.unlock(OTHER)
    assert folder.load() == (NODE, me)
    folder.close()


def test_without_a_lock_everything_is_as_it_was(tmp_path: Path) -> None:
    folder, me = manager(tmp_path)
    folder.keys.lock(KEY)
    folder.keys.remove_lock()
    assert folder.keys.is_locked_with("")
    folder = restarted(folder)
    assert not folder.keys.is_locked
    assert (folder.load(), folder.keys.ensure_log_key(b"")) == ((NODE, me), b"d" * 32)
    folder.close()


@pytest.mark.parametrize("left", [(), ("node.key",), ("node.key", "raft.key")])
def test_a_crash_while_locking_is_made_good(tmp_path: Path, left: tuple[str, ...]) -> None:
    folder, me = manager(tmp_path)
    clear = {name: (tmp_path / "swarm" / name).read_bytes() for name in ("node.key", "raft.key")}
    folder.keys.lock(KEY)
    for name in left:
        (tmp_path / "swarm" / name).write_bytes(clear[name])
    folder = restarted(folder)
    folder.keys.unlock(KEY)
    assert (folder.load(), folder.keys.ensure_log_key(b"")) == ((NODE, me), b"d" * 32)
    assert folder.keys.is_locked_with(KEY) is not bool(left)
    folder.keys.lock(KEY)
    assert folder.keys.is_locked_with(KEY)
    folder.close()


def test_a_manager_that_died_between_the_keys_and_their_lock_needs_no_key(tmp_path: Path) -> None:
    """Autolock was turned off: the swarm has no unlock key any more that could be given."""
    folder, me = manager(tmp_path)
    folder.keys.lock(KEY)
    lock = (tmp_path / "swarm/lock").read_bytes()
    folder.keys.remove_lock()
    (tmp_path / "swarm/lock").write_bytes(lock)
    folder = restarted(folder)
    assert not folder.keys.is_locked
    assert folder.load() == (NODE, me)
    assert not folder.keys.is_locked_with("")
    folder.keys.remove_lock()
    assert folder.keys.is_locked_with("")
    folder.close()


def test_a_renewed_key_is_sealed_too(tmp_path: Path) -> None:
    folder, _ = manager(tmp_path)
    folder.keys.lock(KEY)
    renewed = identity()
    folder.save_identity(renewed)
    assert b"PRIVATE KEY" not in (tmp_path / "swarm/node.key").read_bytes()
    folder = restarted(folder)
    folder.keys.unlock(KEY)
    assert folder.load() == (NODE, renewed)
    folder.close()


def test_a_crash_while_renewing_leaves_a_certificate_with_its_key(tmp_path: Path) -> None:
    folder, before = manager(tmp_path)
    after = identity()
    both = after.key + before.key
    for certificate, wanted in ((before.certificate, before.key), (after.certificate, after.key)):
        (tmp_path / "swarm/node.key").write_text(both)
        (tmp_path / "swarm/node.crt").write_text(certificate)
        loaded = folder.load()
        assert loaded is not None
        assert loaded[1].key == wanted
    folder.close()


def test_a_worker_has_no_lock(tmp_path: Path) -> None:
    folder, me = manager(tmp_path)
    folder.keys.lock(KEY)
    folder.remove_raft_state()
    folder = restarted(folder)
    assert folder.load() == (NODE, me)
    folder.close()


# -- what is set aside ---------------------------------------------------------------------------------------
WHOLE = {"raft", "raft.key", "lock", "node.json", "node.key", "node.crt", "roots.pem"}


def test_a_log_that_is_set_aside_keeps_its_keys_and_whose_it_was(tmp_path: Path) -> None:
    folder, _ = manager(tmp_path)
    has_log(folder)
    folder.keys.lock(KEY)
    place = folder.quarantine_raft_log(now=NOW)
    assert place == tmp_path / "aside/2023-11-14T22-13-20"
    assert {path.name for path in place.iterdir()} == WHOLE
    assert folder.keys.ensure_log_key(b"n" * 32) == b"n" * 32
    folder.close()


def test_nothing_that_is_set_aside_goes_by_itself(tmp_path: Path) -> None:
    """Neither with the membership, nor when more is set aside in the same second."""
    folder, _ = manager(tmp_path)
    has_log(folder)
    first = folder.quarantine_raft_log(now=NOW)
    has_log(folder)
    second = folder.quarantine_raft_log(now=NOW)
    assert folder.quarantine_raft_log(now=NOW) is None, "there is no log"
    folder.remove_swarm_state()
    assert list_quarantined_logs(tmp_path) == (first, second)
    folder.close()


def test_what_an_earlier_version_set_aside_is_kept_like_the_rest(tmp_path: Path) -> None:
    folder, _ = manager(tmp_path)
    has_log(folder)
    former = tmp_path / "swarm/aside"
    former.mkdir()
    for name in ("raft", "raft.key"):
        (tmp_path / "swarm" / name).rename(former / name)
    folder = restarted(folder)
    [place] = list_quarantined_logs(tmp_path)
    assert {path.name for path in place.iterdir()} == WHOLE - {"lock"}
    assert not former.exists()
    folder.close()
