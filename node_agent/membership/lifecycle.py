"""Node lifecycle: runs a `SwarmNode` for the membership in the state directory, and reloads it on exit.

Membership operations (init, join, leave) update the directory first, then call `NodeLifecycle` to start or
stop the node.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import assert_never

from node_agent.membership.retry import RetryTracker
from node_agent.membership.swarm_node import Enrollment, ExitReason, MemberRole, SwarmNode
from node_agent.state.copies import remove_upgrade_snapshots
from node_agent.state.damage import CorruptFileError
from node_agent.state.directory import StateDirectory
from node_agent.state.key_files import SwarmLocked
from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import Internal, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.states import Role
from shoal_common.rpc.identity import parse_certificate
from shoal_common.system.raft_storage import has_log
lazy from manager.manager import Manager

log = logging.getLogger(__name__)

NOT_IN_SWARM = (
    'This node is not a swarm manager. Use "docker swarm init" or "docker swarm join" to connect this '
    "node to swarm and try again."
)
WORKER_ONLY = (
    "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. "
    "Please run this command on a manager node or promote the current node to a manager."
)
ALREADY_IN_SWARM = (
    'This node is already part of a swarm. Use "docker swarm leave" to leave this swarm and join another one.'
)
STILL_JOINING = (
    "Timeout was reached before node joined. The attempt to join the swarm will continue in the background. "
    'Use the "docker info" command to see the current swarm status of your node.'
)
MANAGER_STARTING = "This manager is still starting. Try again shortly"
ACTIVATION_TIMEOUT = 20.0
"""Seconds that `swarm init` and `swarm join` wait for the node to be registered.

API requests wait equally long for a daemon or manager that is starting.
"""
SETTLE_PERIOD = 3.0
"""Seconds after a start or a role change during which `docker info` waits for the node to become active.

`swarm init` waits at most as long for the node's description to settle.
"""
_POLL_INTERVAL = 0.005

NodeFactory = Callable[[Enrollment], SwarmNode]
CleanupCallback = Callable[[Id], Awaitable[None]]
"""Removes a cluster's resources from this host. See `membership.container_cleanup`."""


class NodeLifecycle:
    """Starts, stops and restarts the `SwarmNode` for the lifetime of the daemon."""

    def __init__(
        self,
        state: StateDirectory,
        *,
        build: NodeFactory,
        clean_up: CleanupCallback,
        get_role: Callable[[], MemberRole],
        clock: Clock,
        rng: Random,
    ) -> None:
        """Raises Internal if the stored identity is corrupt."""
        self.state = state
        self._build = build
        self._clean_up = clean_up
        self._get_role = get_role
        self._clock = clock
        self._started_at = 0.0
        self._retries = RetryTracker(clock, rng)
        self._enrollment: WatchedValue[Enrollment | None] = WatchedValue(None)
        """Current cluster membership, or None if the node is locked or not in a cluster.

        Always update the state directory first, so that the daemon restarts with the same membership after a
        crash.
        """
        self.current_node: WatchedValue[SwarmNode | None] = WatchedValue(None)
        """The running node. None between runs and while `start_error` is set."""
        self.stopped = asyncio.Event()
        """Set while no node is running. The stored log and keys may only be modified in this state."""
        self.stopped.set()
        state.keys.validate_lock_file()
        if state.keys.is_locked:
            log.warning(
                "this manager is locked and cannot participate in the swarm. Run `shoal swarm unlock`"
            )
        else:
            self._resume()

    def _resume(self) -> None:
        """Resume the membership stored in the state directory. Raises CorruptFileError."""
        try:
            loaded = self.state.load()
        except CorruptFileError as error:
            if not has_log(self.state.raft_dir):
                raise
            role = self._get_role()  # loaded with the log
            loaded = role.rebuild_identity(self.state.swarm_dir, self.state.keys, now=self._clock.wall())
            if loaded is None:
                raise
            self.state.replace_identity(*loaded)
            log.warning("%s. Rebuilt the file from this manager's Raft log", error.summary)
        if loaded is None:
            return
        node, identity = loaded
        # A worker can have a leftover log if the daemon crashed during a role change.
        if parse_certificate(identity.certificate).role is Role.WORKER and self.state.raft_dir.exists():
            self._quarantine_log()
            self.state.remove_raft_state()
        self.start(Enrollment(node, identity))

    # -- membership operations -------------------------------------------------------------------------------
    def start(self, enrollment: Enrollment) -> None:
        """Start running with this enrollment, which must already be persisted."""
        if parse_certificate(enrollment.identity.certificate).role is Role.WORKER:
            remove_upgrade_snapshots(self.state.root)
        self._started_at = self._clock.monotonic()
        self._enrollment.set(enrollment)

    async def stop(self) -> None:
        """Stop the node and wait for it to exit. Containers keep running."""
        self._enrollment.set(None)
        await self.stopped.wait()

    def unlock(self, key: str) -> None:
        """Decrypt the keys and resume the stored membership. Raises WrongUnlockKey."""
        self.state.keys.unlock(key)
        try:
            self._resume()
        except CorruptFileError:
            # Stay locked, or the node would appear not to be in a cluster.
            self.state.keys.clear_local_key()
            raise

    async def remove_cluster_state(self, cluster_id: Id) -> None:
        """Remove the cluster's state and containers from this host."""
        remove_upgrade_snapshots(self.state.root)
        self.state.remove_swarm_state()
        self._retries.reset()
        try:
            await self._clean_up(cluster_id)
        except (ShoalError, OSError) as error:
            # The node is no longer a member, so the rest must be cleaned up manually.
            log.error(
                "left the swarm, but cleanup failed and some containers or directories may remain: %s", error
            )

    async def wait_started(self) -> None:
        """Wait until the node has started or failed to start. Returns immediately if not in a cluster."""
        # On timeout, serve the request anyway: its error explains why the cluster is unavailable.
        with suppress(TimeoutError):
            async with self._clock.timeout(ACTIVATION_TIMEOUT):
                while self._is_starting:
                    await self._clock.sleep(_POLL_INTERVAL)

    async def wait_settled(self) -> None:
        """Wait out the brief period in which the node is pending, or a manager looks like a worker."""
        while self.enrollment is not None and not self.start_error:
            if self._has_joined or self._clock.monotonic() - self._started_at >= SETTLE_PERIOD:
                return
            await self._clock.sleep(_POLL_INTERVAL)

    @property
    def _is_starting(self) -> bool:
        if self.enrollment is None or self.start_error:
            return False
        return self.node is None or not self.node.has_started

    async def wait_active(self, timeout: float = ACTIVATION_TIMEOUT) -> None:
        """Wait until the managers have stored the node's description and, on a manager, for it to start.

        Raises Unavailable if the node has not joined in time, or is removed from the cluster while waiting.
        """
        try:
            async with self._clock.timeout(timeout):
                while not (self._has_joined and self.node is not None and self.node.is_registered):
                    if self.enrollment is None:
                        raise Unavailable(
                            "this node was removed from the swarm while joining", code="node_removed"
                        )
                    await self._clock.sleep(_POLL_INTERVAL)
        except TimeoutError:
            # A slow host sees its stored description late, because the data plane's first pass precedes it.
            if self._has_joined:
                return
            reason = self.status_error
            raise Unavailable(
                f"{STILL_JOINING} ({reason})" if reason else STILL_JOINING, code="join_timeout"
            ) from None
        with suppress(TimeoutError):
            async with self._clock.timeout(SETTLE_PERIOD):
                while self.node is not None and self.node.is_description_pending:
                    await self._clock.sleep(_POLL_INTERVAL)

    @property
    def _has_joined(self) -> bool:
        """True once the node has a session and, if it is a manager, its manager runs."""
        return self.is_active and (self.is_manager or self.role is Role.WORKER)

    # -- state -----------------------------------------------------------------------------------------------
    @property
    def node(self) -> SwarmNode | None:
        return self.current_node.value

    @property
    def enrollment(self) -> Enrollment | None:
        return self._enrollment.value

    @property
    def role(self) -> Role | None:
        """Role in the node's certificate, even if it failed to start. None if not in a cluster."""
        if not self.enrollment:
            return None
        return parse_certificate(self.enrollment.identity.certificate).role

    @property
    def is_active(self) -> bool:
        """True once the node has established a session with a manager."""
        return self.enrollment is not None and self.node is not None and self.node.active.value

    @property
    def start_error(self) -> str:
        """Reason why the node or its manager cannot start, or ""."""
        if self.node is not None and self.node.manager_start_error:
            return self.node.manager_start_error
        return "" if self.is_active else self._retries.last_error

    @property
    def status_error(self) -> str:
        """Reason why the node or the cluster is not working, or "" if healthy."""
        node = self.node
        if node is None or self.start_error:
            return self.start_error
        leader_error = "" if node.manager is None else node.manager.no_leader_message
        if leader_error:
            leader_error = "; ".join(filter(None, (leader_error, node.lost_address_hint)))
        # Most specific cause first, because the others may be symptoms of it.
        return node.unknown_node_hint or node.certificate_error or leader_error or node.session_error

    def check_not_enrolled(self) -> None:
        """Raise Unavailable with Docker's message if the node is already in a cluster.

        If the cluster is unhealthy, the message suggests the fix first, because leaving would needlessly
        delete the node's containers.
        """
        if self.enrollment is not None and (status_error := self.status_error):
            raise Unavailable(
                "This node is already part of a swarm and does not need to rejoin it: "
                f"{status_error.removesuffix('.')}. To join a different swarm, first run `docker swarm "
                "leave --force`, which deletes this node's task containers",
                code="already_in_swarm",
                degraded=True,
            )
        if self.enrollment is not None or self.state.keys.is_locked:
            raise Unavailable(ALREADY_IN_SWARM, code="already_in_swarm")

    @property
    def is_manager(self) -> bool:
        """True if a local manager is running and can serve requests."""
        return self.node is not None and self.node.manager is not None and not self.start_error

    def require_manager(self) -> Manager:
        """Return the local manager. Raises Unavailable with Docker's message if there is none."""
        if self.is_manager and self.node is not None and self.node.manager is not None:
            return self.node.manager
        raise self.no_manager_error()

    async def wait_for_manager(self, *, previous: Manager | None = None) -> Manager:
        """Return the local manager, waiting for it to start if necessary.

        A manager starts within a running daemon after a promotion, or when it rejoins after a log rollback.
        `previous` excludes a manager that has stopped but may still be registered. Raises Unavailable with
        Docker's message if no other manager starts in time.
        """
        # Every API request passes here, and almost none needs the timer.
        node = self.node
        if node and (manager := node.manager) and manager is not previous and not self.start_error:
            return manager
        with suppress(TimeoutError):
            async with self._clock.timeout(ACTIVATION_TIMEOUT):
                while self.role is Role.MANAGER and not self.start_error:
                    if self.is_manager and self.require_manager() is not previous:
                        break
                    await self._clock.sleep(_POLL_INTERVAL)
        manager = self.require_manager()
        if manager is previous:
            raise self.no_manager_error()
        return manager

    def no_manager_error(self) -> Unavailable:
        """Return the error for a request that requires a local manager."""
        return make_no_manager_error(
            is_locked=self.state.keys.is_locked, role=self.role, start_error=self.start_error
        )

    # -- main loop -------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Run the node until the daemon stops.

        Host errors, such as a port conflict, a corrupt log or a full disk, are shown in `docker info` and
        retried while the daemon and containers keep running. Only internal errors propagate.
        """
        async for enrollment in self._enrollment.values():
            # A membership operation may have replaced the enrollment.
            while enrollment is not None and enrollment is self.enrollment:
                delay = 0.0
                try:
                    await self._handle_node_exit(await self._run_node(enrollment), enrollment)
                except* (ShoalError, OSError) as error:
                    delay = self._retries.record_failure(error)
                    log.error(
                        "swarm node failed, retrying in %.0f s: %s",
                        delay,
                        self._retries.last_error,
                    )
                # Sleep outside the except* block, which would turn the daemon's cancellation into an error.
                if delay:
                    await wait_first(self._wait_stopped, partial(self._clock.sleep, delay))

    async def _run_node(self, enrollment: Enrollment) -> ExitReason:
        """Build a `SwarmNode` and run it until it exits."""
        self.stopped.clear()
        self._retries.record_start()
        node = self._build(enrollment)
        self.current_node.set(node)
        try:
            return await node.run(self._wait_stopped)
        finally:
            self.current_node.set(None)
            self.stopped.set()

    async def _wait_stopped(self) -> None:
        """Wait until a membership operation clears the enrollment."""
        async for enrollment in self._enrollment.values():
            if enrollment is None:
                return

    async def _handle_node_exit(self, reason: ExitReason, enrollment: Enrollment) -> None:
        """Update the stored state and enrollment for the next run, based on the exit reason."""
        self._retries.reset()
        match reason:
            case ExitReason.ROLE_CHANGED | ExitReason.FENCED | ExitReason.STEPPED_DOWN:
                # A demoted manager's log is fully replicated. Otherwise it may hold entries that the cluster
                # lacks.
                if reason is not ExitReason.ROLE_CHANGED:
                    self._quarantine_log(still_member=reason is ExitReason.STEPPED_DOWN)
                loaded = self.state.load()
                if loaded is None:
                    raise Internal(f"the node identity is missing from {self.state.swarm_dir}")
                if parse_certificate(loaded[1].certificate).role is Role.WORKER:
                    self.state.remove_raft_state()
                self.start(Enrollment(*loaded, enrollment.availability))
            case ExitReason.REMOVED:
                log.warning("this node was removed from the swarm")
                self._quarantine_log()
                self._enrollment.set(None)
                await self.remove_cluster_state(enrollment.metadata.cluster_id)
            case ExitReason.LEFT:
                pass
            case _:
                assert_never(reason)

    def _quarantine_log(self, *, still_member: bool = False) -> None:
        """Quarantine the Raft log, which may hold entries that the cluster lacks."""
        state, summary = self.state, None
        if has_log(state.raft_dir):
            summary = self._get_role().summarize_log(state.swarm_dir, state.keys)
        path = state.quarantine_raft_log(now=self._clock.wall(), still_member=still_member, summary=summary)
        if path is not None:
            log.warning(
                "quarantined this node's Raft log in %s. List, restore or delete it with `shoald quarantine`",
                path,
            )

    async def announce_stop(self) -> None:
        """Notify the managers that the daemon is stopping.

        The node remains a member and its tasks keep running.
        """
        if self.node is not None:
            await self.node.announce_stop(
                is_host_shutdown=False, needs_key=not self.state.keys.is_locked_with("")
            )

    async def prepare_host_shutdown(self) -> None:
        """Stop the node's tasks before the host shuts down."""
        if self.node is not None:
            await self.node.prepare_host_shutdown()

    def task_shutdown_timeout(self) -> float:
        """Return the maximum seconds that `prepare_host_shutdown` needs to stop the tasks."""
        if self.node is None or self.node.worker_side is None:
            return 0.0
        return self.node.worker_side.worker.max_shutdown_duration()


def make_no_manager_error(*, is_locked: bool, role: Role | None, start_error: str) -> Unavailable:
    """Return the error for a request that requires a local manager.

    `role` is None if the node is not in a cluster.
    """
    if is_locked:
        return SwarmLocked()
    if role is None:
        return Unavailable(NOT_IN_SWARM, code="not_in_swarm")
    if role is Role.WORKER:
        return Unavailable(WORKER_ONLY, code="not_a_manager")
    if start_error:
        return Unavailable(f"This manager cannot start: {start_error}", code="manager_start_failed")
    return Unavailable(MANAGER_STARTING, code="manager_starting")
