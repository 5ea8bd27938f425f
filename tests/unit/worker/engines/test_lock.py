"""Locks that say who works with an engine."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from worker.engines.lock import EngineInUse, EngineLock, read_lock_holder, remove_unused_locks


def test_a_purge_takes_the_locks_that_nobody_holds(tmp_path: Path) -> None:
    """Also that of an engine which the daemon used before."""
    folder = tmp_path / "locks"
    EngineLock("containerd", "one", holder="process 1", directory=folder).release()
    held = EngineLock("docker", "two", holder="process 2", directory=folder)
    remove_unused_locks(folder)
    assert [read_lock_holder(engine, folder) for engine in ("one", "two")] == ["", "process 2"]
    assert len(list(folder.iterdir())) == 1
    held.release()
    remove_unused_locks(folder)
    assert not folder.exists()


def test_an_engine_has_one_daemon_while_others_remove_locks(tmp_path: Path) -> None:
    folder = tmp_path / "locks"
    users: list[int] = []

    def use(number: int) -> int:
        """Claim the engine, and return how many had it then. 0 if another one has it."""
        try:
            claim = EngineLock("docker", "one", holder=f"process {number}", directory=folder)
        except EngineInUse:
            return 0
        users.append(number)
        at_once = len(users)
        users.remove(number)
        claim.release()
        remove_unused_locks(folder)
        return at_once

    with ThreadPoolExecutor(8) as threads:
        assert {*threads.map(use, range(2000))} <= {0, 1}
