"""Daemon side of network encryption: the driver interface and its implementations.

The driver is selected and reported at startup. The only working driver needs just TAP support from the
kernel; docs/adr/0005 compares it with a tunnel between all nodes. Packets that cannot be encrypted are always
dropped, never sent in plaintext.
"""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec.structs import replace

from shoal_common.aio.helper_process import HelperProcess, HelperUnavailable
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey
from shoal_common.kernel.netns import build_nsenter_prefix
from worker.data_plane.kernel.tap import check_tap_support
from worker.data_plane.plan.encryption import PROTOCOL, CryptPlan, CryptReport, diff_entries, to_encodable


class EncryptionDriver(Protocol):
    """Interface for encrypting overlay network traffic."""

    name: str

    async def apply(self, plan: CryptPlan, *, recheck: bool = True) -> CryptReport:
        """Apply the plan. If `plan.keys` is None, the current keys are kept.

        Without `recheck`, the report may be the previous one.
        """

    async def wait_for_exit(self) -> None:
        """Wait until the helper process exits unexpectedly."""

    async def stop(self) -> None:
        """Stop encrypting."""

    async def close(self) -> None:
        """Release the driver. Encryption continues."""


def choose_encryption_driver(*, control: Path, namespace: Path | None) -> EncryptionDriver:
    """Return the best driver that works on this host."""
    reason = check_tap_support()
    if reason:
        return UnavailableDriver(reason)
    return UserspaceDriver(control=control, namespace=namespace)


def get_encryption_driver_name() -> str:
    """Return the name of the driver that `choose_encryption_driver` would choose."""
    return UnavailableDriver.name if check_tap_support() else UserspaceDriver.name


def describe_encryption_driver() -> str:
    """Return the driver's name and a description or, if none works, the reason and a fix."""
    reason = check_tap_support()
    if reason:
        return f"{UnavailableDriver.name}, {reason}"
    return f"{UserspaceDriver.name}, AES-256-GCM"


# -- drivers -------------------------------------------------------------------------------------------------
class UserspaceDriver:
    """Encrypts in a helper process (`__main__`) that outlives the daemon."""

    name = "userspace"

    def __init__(self, *, control: Path, namespace: Path | None) -> None:
        self._control = control
        self._process = HelperProcess(
            name="the encryption helper",
            module="worker.data_plane.crypt",
            protocol=PROTOCOL,
            control=control,
            prefix=build_nsenter_prefix(namespace),
        )
        self._keys: tuple[DataKey, ...] | None = None
        self._applied: tuple[CryptPlan, CryptReport] | None = None

    async def apply(self, plan: CryptPlan, *, recheck: bool = True) -> CryptReport:
        if recheck:
            self._applied = None
        try:
            return await self._process.call_with_retry(lambda: self._apply(plan))
        except HelperUnavailable as error:
            return CryptReport(errors={network.network_id: str(error) for network in plan.networks})

    async def _apply(self, plan: CryptPlan) -> CryptReport:
        if plan.keys is not None:
            self._keys = plan.keys
        applied, self._applied = self._applied, None
        is_new = await self._process.connect()
        if applied is not None and not is_new and applied[1].accepts_changes and not applied[1].errors:
            changes = diff_entries(applied[0], plan)
            # The helper responds with a full report if it needs the full plan.
            if changes is not None and not await self._process.exchange(msgspec.msgpack.encode(changes)):
                self._applied = plan, applied[1]
                return applied[1]
        # A new process has no keys.
        message = to_encodable(replace(plan, keys=self._keys) if is_new else plan)
        response = await self._process.exchange(msgspec.msgpack.encode(message))
        self._applied = plan, msgspec.msgpack.decode(response, type=CryptReport)
        return self._applied[1]

    async def wait_for_exit(self) -> None:
        await self._process.wait_for_exit()

    async def stop(self) -> None:
        if self._control.exists():
            await self._process.stop()

    async def close(self) -> None:
        await self._process.close()


class UnavailableDriver:
    """Driver for hosts that cannot encrypt.

    Tasks on encrypted networks are rejected with the reason and scheduled on other nodes.
    """

    name = "none"

    def __init__(self, reason: str) -> None:
        self._reason = reason

    async def apply(self, plan: CryptPlan, *, recheck: bool = True) -> CryptReport:  # noqa: ARG002 - no state
        reason = f"network encryption is unavailable on this host: {self._reason}"
        return CryptReport(errors={network.network_id: reason for network in plan.networks})

    async def wait_for_exit(self) -> None:
        # There is no process, so block forever.
        await asyncio.get_running_loop().create_future()

    async def stop(self) -> None:
        return

    async def close(self) -> None:
        return


# -- controller ----------------------------------------------------------------------------------------------
class EncryptionController:
    """Applies plans to a driver, and tracks its last report and user-visible problems."""

    def __init__(self, driver: EncryptionDriver) -> None:
        self._driver = driver
        self._applied_plan: CryptPlan | None = None
        self._report = CryptReport()
        self._unreachable: frozenset[Id] = frozenset()
        self.problems: tuple[str, ...] = ()

    async def apply(
        self, plan: CryptPlan | None, keys: tuple[DataKey, ...] | None, *, recheck: bool
    ) -> Mapping[Id, str]:
        """Apply the plan and return an error message for each network that cannot be encrypted.

        `keys` is None until a manager has sent them.
        """
        if plan is None:
            # A recheck also stops a helper left by a previous daemon.
            if self._applied_plan is not None or recheck:
                await self._driver.stop()
            self._applied_plan, self.problems = None, ()
            return {}
        plan = replace(plan, keys=keys)
        # Retry failed networks on every pass, because their devices may work now.
        if recheck or plan != self._applied_plan or self._report.errors:
            self._report = await self._driver.apply(plan, recheck=recheck)
            self._applied_plan = plan
        if recheck:
            self._update_problems(plan)
        return self._report.errors

    def _update_problems(self, plan: CryptPlan) -> None:
        """Update `problems`, reporting only peers that were unreachable in two consecutive rechecks.

        A node that has just received its first task on the network needs some time to respond.
        """
        previous, self._unreachable = self._unreachable, frozenset(self._report.unreachable)
        if not self._report.keys:
            self.problems = (
                (
                    "encrypted networks are unavailable: this node has not received the encryption keys "
                    "from a manager"
                ),
            )
            return
        problems = []
        for peer in plan.peers:
            if peer.node_id in previous & self._unreachable:
                endpoint = f"{peer.address}:{plan.port}/udp"
                problems.append(
                    f"dropping encrypted traffic to node {peer.node_id}: no response from {endpoint}"
                )
        self.problems = tuple(problems)

    @property
    def counts(self) -> Mapping[str, int]:
        """Frame counters as of the last recheck: `sealed`, `opened`, and drops by reason."""
        return self._report.counts

    @property
    def unreachable(self) -> tuple[Id, ...]:
        """The nodes that had not responded as of the last recheck."""
        return self._report.unreachable

    async def wait_for_exit(self) -> None:
        await self._driver.wait_for_exit()

    async def stop(self) -> None:
        self._applied_plan = None
        await self._driver.stop()

    async def close(self) -> None:
        await self._driver.close()
