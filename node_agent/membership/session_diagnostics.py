"""Diagnoses why a node has no session with a manager, and suggests a fix.

The last connection error is often only a symptom. For example, TLS errors reveal neither clock skew nor that
the manager does not trust our CA. `run` probes the managers for both while there is no session.
"""

from collections.abc import Callable, Sequence

from node_agent.host.addresses import is_local_address
from node_agent.membership.clock_skew import check_clock_skew
from node_agent.membership.rejoin_hints import format_untrusted_ca_hint
from shoal_common.aio.clock import Clock
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.errors import Conflict, ShoalError
from shoal_common.api.states import Role
from shoal_common.rpc.bootstrap_client import probe_certificate_trust
from shoal_common.rpc.client import RpcError, unreachable_reason
from shoal_common.rpc.identity import Identity

_PROBE_INTERVAL = 5.0


class SessionDiagnostics:
    def __init__(
        self,
        identity: WatchedValue[Identity],
        other_managers: Callable[[], Sequence[ManagerAddr]],
        clock: Clock,
    ) -> None:
        self._identity = identity
        self._other_managers = other_managers
        self._clock = clock
        self.error: ShoalError | None = None
        """Error from the last attempt to open a session, or None if connected."""
        self.clock_skew_error = ""
        """Description of any clock skew that may explain the failure."""
        self._ca_mismatch_addr = ""
        """Address of a manager that does not trust our CA, if that may explain the failure."""

    def reset(self) -> None:
        """Clear the diagnosis once a session is established."""
        self.error, self.clock_skew_error, self._ca_mismatch_addr = None, "", ""

    async def run(self) -> None:
        """Probe the managers for clock skew and CA mismatches while there is no session."""
        while True:
            await self._clock.sleep(_PROBE_INTERVAL)
            clock_skew_error = ca_mismatch_addr = ""
            if self.error:
                for manager in self._other_managers():
                    if not clock_skew_error:
                        clock_skew_error = await check_clock_skew(manager.addr, self._clock)
                    if not ca_mismatch_addr and await self._probe_ca_mismatch(manager.addr):
                        ca_mismatch_addr = manager.addr
            self._ca_mismatch_addr = ca_mismatch_addr
            # A session may have been established during the probes.
            self.clock_skew_error = clock_skew_error if self.error else ""

    async def _probe_ca_mismatch(self, address: str) -> bool:
        """Return True if the manager reports that it does not trust our certificate's CA."""
        certificate = self._identity.value.certificate
        return await probe_certificate_trust(address, certificate, timeout=_PROBE_INTERVAL) is False

    def suggest_remediation(self, local_address: str, role: Role) -> str:
        """Return a hint if an address or CA change may be the cause, or "" otherwise."""
        if isinstance(self.error, Conflict):
            return ""  # the host at our address has the same node identity
        if not is_local_address(local_address):
            return (
                f"{local_address} is not assigned to this host. If the address has changed, stop the "
                "daemon, run `shoald rejoin --advertise-addr ADDRESS`, then start the daemon"
            )
        if self._ca_mismatch_addr:
            return format_untrusted_ca_hint(self._ca_mismatch_addr)
        if not isinstance(self.error, RpcError):
            return ""
        if unreachable_reason(self.error) == "untrusted_certificate":
            return (
                "if the swarm was restored or its CA has changed, stop the daemon, run `shoald rejoin "
                "--token TOKEN ADDRESS`, then start the daemon. Get TOKEN by running `shoal swarm "
                "join-token -q worker` on the manager at ADDRESS"
            )
        if role is Role.WORKER:
            return (
                "if the manager addresses or the CA have changed, run `shoald recover` on this host for "
                "instructions"
            )
        return ""
