"""A manager's keys are sealed as the swarm says now, not as it said once."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from manager.store.store import Store
from node_agent.membership.autolock import AutolockController
from node_agent.state.copies import has_readable_copies
from node_agent.state.directory import StateDirectory
from node_agent.state.key_files import KeyFiles
from node_agent.state.keylock import format_unlock_key
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from shoal_common.api.cluster_spec import ClusterSpec, EncryptionConfig
from shoal_common.api.errors import NoLeader
from testkit.snapshots import new_cluster
from testkit.waits import WAIT_TIMEOUT

ONE, TWO = format_unlock_key(bytes(32)), format_unlock_key(bytes(range(32)))


class Stage:
    """A store, a state folder with a data key, and whether a quorum can be read."""

    def __init__(self, folder: Path) -> None:
        self.store = Store()
        self.state = StateDirectory(folder)
        self.state.keys.ensure_log_key(b"d" * 32)
        self.caught_up = asyncio.Event()

    def say(self, key: str) -> None:
        """The swarm's word on autolock: the key, or empty for none."""
        snapshot = self.store.snapshot
        spec = ClusterSpec(encryption_config=EncryptionConfig(auto_lock_managers=bool(key)))
        cluster = replace(snapshot.cluster or new_cluster(), spec=spec, unlock_key=key)
        base = snapshot.cluster.version if snapshot.cluster else 0
        assert (
            self.store.apply(
                snapshot.version + 1, encode_entry(ChangeSet(at=1, changes=(Put(object=cluster, base=base),)))
            )
            is None
        )

    async def read(self) -> Snapshot:
        await self.caught_up.wait()
        return self.store.snapshot

    @asynccontextmanager
    async def keeping(self) -> AsyncIterator[None]:
        keeper = AutolockController(self.state.keys, self.store, read=self.read, clock=SystemClock())
        async with background(keeper.run):
            yield

    async def wait_locked_with(self, key: str) -> None:
        async with asyncio.timeout(WAIT_TIMEOUT):
            while not self.state.keys.is_locked_with(key):  # noqa: ASYNC110 - files wake no task
                await asyncio.sleep(0)


async def test_the_keys_follow_what_the_swarm_says(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    stage.caught_up.set()
    async with stage.keeping():
        for key in (ONE, TWO, "", ONE):
            stage.say(key)
            await stage.wait_locked_with(key)
    stage.state.close()


async def test_a_log_that_is_read_again_locks_nothing_with_a_key_of_the_past(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    async with stage.keeping():
        stage.say(ONE)
        for _ in range(20):
            await asyncio.sleep(0)
        assert stage.state.keys.is_locked_with("")
        stage.say(TWO)
        stage.caught_up.set()
        await stage.wait_locked_with(TWO)
    stage.state.close()


async def test_without_a_leader_it_waits(tmp_path: Path) -> None:
    stage = Stage(tmp_path)
    answers: list[BaseException | None] = [NoLeader("none"), None]

    async def read() -> Snapshot:
        answer = answers.pop(0)
        if answer is not None:
            raise answer
        return stage.store.snapshot

    class Hasty(SystemClock):
        async def sleep(self, seconds: float) -> None:
            await asyncio.sleep(0)

    stage.say(ONE)
    keeper = AutolockController(stage.state.keys, stage.store, read=read, clock=Hasty())
    async with background(keeper.run):
        await stage.wait_locked_with(ONE)
    stage.state.close()


@pytest.mark.parametrize("was_locked", [False, True])
async def test_copies_of_the_state_follow_the_keys(tmp_path, was_locked):
    stage = Stage(tmp_path)
    stage.caught_up.set()
    stage.state.raft_dir.mkdir()
    quarantined = stage.state.quarantine_raft_log(now=1)
    stage.state.keys.ensure_log_key(b"e" * 32)
    snapshot = tmp_path / "upgrade" / "before-upgrade-20270101T000000Z.snap"
    snapshot.parent.mkdir()
    for path in (snapshot, snapshot.with_name(f".{snapshot.name}.part")):
        path.write_bytes(b"the secret")
    if was_locked:  # by a release that left the copies alone
        stage.state.keys.lock(ONE)
    async with stage.keeping(), asyncio.timeout(WAIT_TIMEOUT):
        for key in (ONE, TWO):
            stage.say(key)
            while has_readable_copies(tmp_path) or not KeyFiles(quarantined).is_locked_with(key):  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
            assert (b"the secret" in stored, b"d" * 32 in stored) == (False, False)
        stage.say("")
        await stage.wait_locked_with("")
    assert [path.read_bytes() for path in snapshot.parent.iterdir()] == [b"the secret"]
    assert KeyFiles(quarantined).read_log_key() == b"d" * 32
    stage.state.close()
