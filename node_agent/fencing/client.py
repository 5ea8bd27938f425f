"""Daemon-side client of the fencing watchdog: writes the lease file and supervises the process."""

import fcntl
import json
import logging
from pathlib import Path

from node_agent.fencing import process
from shoal_common.aio.clock import Clock
from shoal_common.aio.detached_process import DetachedProcess
from shoal_common.system.python import build_python_command
from worker.tasks.fencing import Leases

log = logging.getLogger(__name__)


class WatchdogClient:
    """Implements `worker.tasks.fencing.Watchdog`."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._path = directory / "leases.json"
        self._clock = clock
        self._process = DetachedProcess()
        self._is_starting = False

    def read(self) -> Leases | None:
        stored = process.read_leases(self._path)
        return None if stored is None else Leases(*stored)

    def enforce(self, leases: Leases) -> bool:
        try:
            self._write(leases)
        finally:
            # The daemon also enforces leases, so that fencing survives the failure of either process.
            for container_id in process.kill_containers(
                process.find_expired(*leases, self._clock.monotonic())
            ):
                log.warning("killed container %.12s: the leader did not respond in time", container_id)
        has_exited = self._process.reap()
        if not leases.timeouts or self._is_running():
            self._is_starting = False
            return True
        log_path = self._path.with_suffix(".log")
        if has_exited and self._is_starting:
            self._is_starting = False
            raise OSError(f"the watchdog process exited during startup. See {log_path}")
        if not self._process.has_child:
            command = build_python_command(process.__file__, str(self._path), isolated=True)
            self._process.start(command, log=log_path)
            self._is_starting = True
        return False

    def _write(self, leases: Leases) -> None:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        staged = self._path.with_suffix(".new")
        staged.write_text(json.dumps(leases._asdict()))
        staged.replace(self._path)

    def _is_running(self) -> bool:
        """Return True if a watchdog holds the lock, including one started by a previous daemon."""
        with self._path.with_suffix(".lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False
