"""Carries out the leader's upgrade orders, and reports the results in the node description.

The leader repeats an order until the report changes, so an order that does not fit the current state is
ignored. `installer` changes the host, in a process of its own.
"""

import asyncio
import json
import logging
import math
import os
import signal
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import assert_never

from msgspec.structs import replace

from node_agent.state.directory import FORMAT_VERSION
from node_agent.state.durable import write_file
from node_agent.upgrade import installer
from node_agent.upgrade.storage import UpgradeStorage
from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import UpgradeOrder
from shoal_common.api.errors import ShoalError
from shoal_common.api.operations.maintenance import DEFAULT_STEP_TIMEOUT
from shoal_common.api.operations.upgrades import TRIAL_TIMEOUT, Installation, InstallationState, UpgradeAction
from shoal_common.api.specs import SECOND
from shoal_common.system.python import build_python_command

log = logging.getLogger(__name__)

MIN_UPTIME = 5.0
"""Seconds that a new daemon must keep running after the leader first finds it healthy."""
FAULT_TIMEOUT = 30.0
"""Seconds for which its networking may fail before it asks for the previous version."""
_MAX_FAULT_LENGTH = 500


def choose_trial_timeout(step_timeout: int) -> int:
    """Return the trial's limit in seconds, given the upgrade's timeout in nanoseconds.

    The default timeout is too long for a trial: the tasks of a daemon that hangs would be rescheduled
    meanwhile.
    """
    return TRIAL_TIMEOUT if step_timeout == DEFAULT_STEP_TIMEOUT else math.ceil(step_timeout / SECOND)


class UpgradeHandler:
    def __init__(
        self,
        storage: UpgradeStorage,
        installation: Installation,
        *,
        prefix: Path,
        download: Callable[[str], Awaitable[None]],
        report: Callable[[Installation], None],
        find_fault: Callable[[], Awaitable[str]],
        clock: Clock,
    ) -> None:
        """`download` saves the package that has the given checksum in `storage`."""
        self._storage = storage
        self._installation = installation
        self._prefix = prefix
        self._download = download
        self._report = report
        self._find_fault = find_fault
        self._clock = clock
        self._order = WatchedValue[UpgradeOrder | None](None)
        self._switched_attempt = ""
        self._last_check: tuple[bool, float] | None = None
        """Whether the last check found a fault, and since when all checks had that result."""

    def submit(self, order: UpgradeOrder) -> None:
        self._order.set(order)

    async def run(self) -> None:
        async for order in self._order.values():
            if order is not None:
                await self.execute(order)

    async def execute(self, order: UpgradeOrder) -> None:
        installation = self._installation
        if installation.state is InstallationState.TRIAL:
            if order.action is UpgradeAction.CONFIRM and order.package.build_id == installation.build_id:
                await self._confirm()
            return
        if order.package.build_id == installation.build_id or installation.unsupported:
            return
        try:
            async with self._clock.timeout(order.timeout / SECOND):
                match order.action:
                    case UpgradeAction.PREPARE:
                        await self._prepare(order)
                    case UpgradeAction.SWITCH:
                        await self._switch(order)
                    case UpgradeAction.CONFIRM:
                        pass
                    case _:
                        assert_never(order.action)
        except (ShoalError, OSError, installer.InstallError) as error:
            message = f"cannot install the new version: {str(error) or 'timed out'}"
            log.error("%s", message)
            self._set_state(InstallationState.FAILED, order.attempt, message)

    async def _prepare(self, order: UpgradeOrder) -> None:
        if order.attempt == self._installation.attempt:
            return
        package, directory = order.package, self._storage.directory
        log.info("installing version %s (sha256:%s) for an upgrade", package.version, package.sha256)
        await self._download(package.sha256)
        source = await asyncio.to_thread(Path(installer.__file__).read_bytes)
        await asyncio.to_thread(write_file, directory / "installer.py", source)
        record = {
            "attempt": order.attempt,
            "build_id": package.build_id,
            "sha256": package.sha256,
            "archive": str(self._storage.get_package_path(package.sha256)),
            "prefix": str(self._prefix),
            "state_format": FORMAT_VERSION,
            "trial_timeout": choose_trial_timeout(order.timeout),
        }
        await self._run_installer("prepare", json.dumps(record))
        self._set_state(InstallationState.PREPARED, order.attempt)

    async def _switch(self, order: UpgradeOrder) -> None:
        is_prepared = self._installation.state is InstallationState.PREPARED
        if is_prepared and self._installation.attempt == order.attempt != self._switched_attempt:
            self._switched_attempt = order.attempt
            log.info("restarting with version %s, as requested by an administrator", order.package.version)
            await self._run_installer("start-switch")

    async def _confirm(self) -> None:
        fault, now = await self._find_fault(), self._clock.monotonic()
        if self._last_check is None or self._last_check[0] != bool(fault):
            self._last_check = bool(fault), now
        if now - self._last_check[1] < (FAULT_TIMEOUT if fault else MIN_UPTIME):
            return
        verdict = f"with the new version, {fault[:_MAX_FAULT_LENGTH]}" if fault else installer.KEEP
        try:
            verdict = await asyncio.to_thread(installer.decide, self._storage.directory, verdict)
        except OSError as error:
            log.error("cannot confirm the upgrade: %s", error)
            return
        if verdict == installer.KEEP:
            self._set_state(InstallationState.SETTLED)

    def _set_state(self, state: InstallationState, attempt: str = "", error: str = "") -> None:
        self._installation = replace(self._installation, state=state, attempt=attempt, error=error)
        self._report(self._installation)

    async def _run_installer(self, *arguments: str) -> None:
        script = str(self._storage.directory / "installer.py")
        python, *python_arguments = build_python_command(script, *arguments, isolated=True)
        process = await asyncio.create_subprocess_exec(
            os.path.realpath(python),  # noqa: ASYNC240 - the interpreter that the venv links to
            *python_arguments,
            stdin=DEVNULL,
            stdout=DEVNULL,
            stderr=PIPE,
            env={name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"},
            start_new_session=True,
        )
        try:
            _, stderr = await process.communicate()
        finally:
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
        if process.returncode:
            lines = stderr.decode(errors="replace").strip().splitlines()
            raise installer.InstallError(lines[-1] if lines else f"exit status {process.returncode}")
