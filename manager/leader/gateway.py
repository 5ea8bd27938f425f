"""Routes leader-only requests, so that clients and nodes can connect to any manager.

Requests are handled locally on the leader, and forwarded to it otherwise. Requests tied to the caller's
identity, such as sessions and certificate renewals, are not forwarded: they are rejected with the leader's
address, and the node reconnects there. Both kinds wait for an ongoing election to finish.

A forwarded request is never forwarded again and never waits for a leader. After a leader change, the
originating manager retries with the new leader and may already have returned an error to its client, so a
second route could execute a request reported as failed. For the same reason, commands carry the term in which
they were sent, and a re-elected leader rejects those from earlier terms.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from manager.controlapi.control import Control
from manager.leader.command_batches import MAX_BATCH_BYTES, CommandBatcher
from manager.leader.leader import LeaderState
from manager.store.staging import MAX_CHANGE_SET_BYTES
from shoal_common.api.assignment import FromNode, LogStreamRequest, OpenStreamRequest, ToNode
from shoal_common.api.commands import Command, Outcome
from shoal_common.api.contracts import (
    Ack,
    AttachRequest,
    AttachResponse,
    AutoscaleReport,
    Caller,
    CertificateRequest,
    CommandBatch,
    CommandResult,
    ControlAPI,
    Conversations,
    DetachRequest,
    IssuedCertificate,
    JoinedNode,
    LargeCommands,
    MemberRequest,
    MemberResponse,
    NodeCA,
    NodeJoinRequest,
    NodeUsageReport,
    SplitBrainClaim,
    SplitBrainVerdict,
    Streams,
    UsagePage,
    UsageRequest,
    WireGuardReport,
)
from shoal_common.api.errors import (
    Internal,
    InvalidArgument,
    NoLeader,
    ShoalError,
    TooLarge,
    Unavailable,
    wire_class_name,
)
from shoal_common.api.ids import Id
from shoal_common.rpc.client import RpcError
from shoal_common.rpc.expired_renewal import ExpiredRenewalRequest
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.transfers import MAX_TRANSFER_SECONDS, TRANSFERS

log = logging.getLogger(__name__)

_decoder = msgspec.msgpack.Decoder(Command)
"""Forwarded commands are decoded individually, so that an unsupported one does not fail the batch."""

_REQUEST_TIMEOUT = 10.0
"""Seconds without progress before a client request fails. An election takes one or two seconds."""
_MAX_UNARY_COMMAND_BYTES = 3 * 1024 * 1024
"""A larger command is sent in parts, because messages are limited to 4 MiB."""
_RETRY_DELAY = 0.05
"""Seconds between retries while there is no leader."""
_UNKNOWN_OUTCOME_HINT = "the request may still take effect, so check before retrying"


class LeaderLookup(Protocol):
    """This manager's view of the current leader."""

    def get_leader_state(self) -> LeaderState | None:
        """Return the leader state if this manager is the leader and is ready, else None."""
        ...

    def leader_addr(self) -> str:
        """Return the leader's address, or "" if it is unknown or this node is the leader."""
        ...

    def term(self) -> int:
        """Return the current leader's term."""
        ...

    async def wait_leader(self) -> None:
        """Wait until a leader is known. Raises NoLeader with the cause on timeout."""
        ...

    async def wait_leader_change(self, address: str) -> None:
        """Wait until `address` is no longer the leader's address."""
        ...

    def notify_early(self, node_id: Id) -> None:
        """Send commit notifications to the given manager immediately, because its client is waiting.

        Called before executing commands, and again afterward in case they were slow.
        """
        ...

    def no_leader_error(self, *hints: str) -> NoLeader:
        """Return the error to raise when there is no leader."""
        ...

    def timeout_error(self, *hints: str) -> Unavailable:
        """Return the error to raise when a request to the leader times out."""
        ...


class Gateway:
    """Implements the leader's RPC contracts, such as ControlAPI and Dispatcher, on every manager."""

    def __init__(self, leader: LeaderLookup, pool: ConnectionPool) -> None:
        self._leader = leader
        self._pool = pool
        self._batcher = CommandBatcher(self._send_batch)

    # -- forwarded to the leader -----------------------------------------------------------------------------
    async def forward(self, caller: Caller, request: Command) -> Outcome:
        """Execute a client's command on the leader, batched with other concurrent commands."""
        return await self._call_with_retry(
            lambda leader_state: leader_state.control.execute(caller, request),
            lambda address: self._batcher.submit(address, request),
        )

    async def forward_join(self, caller: Caller, request: NodeJoinRequest) -> JoinedNode:
        """Forward a join request, because a new node may contact any manager."""
        return await self._call_with_retry(
            lambda leader_state: leader_state.certificates.join(caller, request),
            lambda address: self._call_remote(address, NodeCA.admit, request),
        )

    async def forward_wireguard_report(self, caller: Caller, request: WireGuardReport) -> Ack:
        """Forward the WireGuard endpoints of a node that has no session."""
        return await self._call_with_retry(
            lambda leader_state: leader_state.certificates.report_tunnel(caller, request),
            lambda address: self._call_remote(address, NodeCA.report_tunnel, request),
        )

    async def order(self, caller: Caller, request: LogStreamRequest) -> Ack:
        return await self._call_with_retry(
            lambda leader_state: leader_state.dispatcher.order(caller, request),
            lambda address: self._call_remote(address, Streams.order, request),
        )

    async def reach(self, caller: Caller, request: OpenStreamRequest) -> Ack:
        return await self._call_with_retry(
            lambda leader_state: leader_state.dispatcher.reach(caller, request),
            lambda address: self._call_remote(address, Conversations.reach, request),
        )

    async def fetch_usage(self, caller: Caller) -> UsagePage:
        """Fetch the usage of all nodes as a single page, ordered by node ID."""
        nodes = list[NodeUsageReport]()
        # Paginate, because a large cluster's metrics exceed the message size limit.
        page = first = await self._fetch_usage_page(caller)
        while page.nodes:
            nodes += page.nodes
            page = await self._fetch_usage_page(caller, after=nodes[-1].node_id)
        return UsagePage(nodes=tuple(nodes), scaling=first.scaling)

    async def fetch_scaling_decisions(self, caller: Caller) -> Sequence[AutoscaleReport]:
        """Fetch the leader's autoscaling decisions, which are part of the first usage page."""
        return (await self._fetch_usage_page(caller)).scaling

    async def forward_ping(self) -> tuple[Id, ...]:
        """Have the leader ping all nodes, and return those that don't answer."""
        return await self._call_with_retry(
            lambda leader_state: leader_state.dispatcher.ping_nodes(),
            lambda address: self._call_remote(address, ControlAPI.ping_nodes, Ack()),
        )

    async def _fetch_usage_page(self, caller: Caller, *, after: Id = "") -> UsagePage:
        request = UsageRequest(after=after)
        return await self._call_with_retry(
            partial(_read_local_usage, caller, request),
            partial(self._call_remote, method=ControlAPI.usage, request=request),
        )

    async def _call_with_retry[ResponseT](
        self,
        call_local: Callable[[LeaderState], Awaitable[ResponseT]],
        call_remote: Callable[[str], Awaitable[ResponseT]],
    ) -> ResponseT:
        """Retry the request until a leader responds or the timeout expires.

        A leader that fails may already have executed the request. Retrying with its successor is safe,
        because every request has a unique ID.
        """
        hints: tuple[str, ...] = ()
        try:
            async with TRANSFERS.stall_timeout(_REQUEST_TIMEOUT):
                while True:
                    await self._leader.wait_leader()
                    try:
                        return await self._call_leader(call_local, call_remote)
                    except (NoLeader, RpcError) as error:
                        log.debug("retrying request to the leader: %s", error)
                        hints = (_UNKNOWN_OUTCOME_HINT,)
                    await asyncio.sleep(_RETRY_DELAY)
        except NoLeader as error:
            raise self._leader.no_leader_error(*hints) from error
        except TimeoutError as timeout_error:
            raise self._leader.timeout_error(_UNKNOWN_OUTCOME_HINT) from timeout_error

    async def _call_leader[ResponseT](
        self,
        call_local: Callable[[LeaderState], Awaitable[ResponseT]],
        call_remote: Callable[[str], Awaitable[ResponseT]],
    ) -> ResponseT:
        """Make one attempt: a local call if this manager is the leader, otherwise an RPC."""
        leader_state = self._leader.get_leader_state()
        if leader_state is not None:
            return await call_local(leader_state)
        address = self._leader.leader_addr()
        if not address:
            # The leader was lost after `wait_leader` returned.
            raise NoLeader
        return await call_remote(address)

    async def _call_remote[RequestT, ResponseT](
        self, address: str, method: Callable[[Any, Caller, RequestT], Awaitable[ResponseT]], request: RequestT
    ) -> ResponseT:
        # `_call_with_retry` ends a call that stalls.
        return await self._call_while_leader(
            address,
            lambda: self._pool.get_client(address).unary(method, request, timeout=MAX_TRANSFER_SECONDS),
        )

    async def _call_while_leader[ResponseT](
        self, address: str, call: Callable[[], Awaitable[ResponseT]]
    ) -> ResponseT:
        """Call the manager at `address`. Raises NoLeader if the leader changes during the call."""
        # A failed leader sends no error, so the call would otherwise hang until it times out.
        leader_changed = asyncio.ensure_future(self._leader.wait_leader_change(address))
        is_waiting = True
        try:
            async with asyncio.timeout(None) as deadline:

                def abort(_: object) -> None:
                    # The callback can run after the call has returned, if a leader change races the response.
                    if is_waiting:
                        deadline.reschedule(0)

                leader_changed.add_done_callback(abort)
                try:
                    return await call()
                finally:
                    is_waiting = False
                    leader_changed.remove_done_callback(abort)
        except TimeoutError as error:
            raise NoLeader(f"{address} is no longer the leader") from error
        finally:
            leader_changed.cancel()

    async def _send_batch(self, address: str, commands: CommandBatch) -> tuple[CommandResult, ...]:
        """Send a batch of commands, tagged with the current leader's term."""
        batch = replace(commands, term=self._leader.term())
        # A large command is always alone in its batch.
        if len(batch.encoded[0]) > _MAX_UNARY_COMMAND_BYTES:
            client = self._pool.get_client(address)
            return await self._call_while_leader(
                address,
                lambda: client.client_stream(
                    LargeCommands.execute_parts, _split_command(batch), is_bulk=True
                ),
            )
        return await self._call_remote(address, ControlAPI.execute, batch)

    # -- forwarded by other managers -------------------------------------------------------------------------
    async def execute(self, caller: Caller, request: CommandBatch) -> tuple[CommandResult, ...]:
        """Execute a forwarded batch. Raises NoLeader unless this manager leads in the batch's term."""
        leader_state = self._require_local_leader()
        # A probe for the leader sends no term.
        if request.term not in (0, leader_state.term):
            raise NoLeader(
                f"leader term mismatch: the request is for term {request.term}, but the current term is "
                f"{leader_state.term}"
            )
        control = leader_state.control
        self._leader.notify_early(caller.node_id)
        if len(request.encoded) == 1:
            # Avoid `gather`: its extra task would delay the response behind work triggered by the change.
            results = [await _execute_command(control, caller, request.encoded[0])]
        else:
            results = await asyncio.gather(
                *(_execute_command(control, caller, encoded) for encoded in request.encoded)
            )
        # Notify again, because earlier entries may have consumed the first call if execution was slow.
        self._leader.notify_early(caller.node_id)
        return tuple(results)

    async def execute_parts(
        self, caller: Caller, requests: AsyncIterator[CommandBatch]
    ) -> tuple[CommandResult, ...]:
        encoded, term = bytearray(), 0
        async for part in requests:
            encoded += b"".join(part.encoded)
            term = part.term
            if len(encoded) > MAX_CHANGE_SET_BYTES:
                raise TooLarge(
                    f"request exceeds the limit of {MAX_CHANGE_SET_BYTES} bytes", limit=MAX_CHANGE_SET_BYTES
                )
        return await self.execute(caller, CommandBatch((bytes(encoded),), term))

    async def usage(self, caller: Caller, request: UsageRequest) -> UsagePage:
        return await _read_local_usage(caller, request, self._require_local_leader())

    async def ping_nodes(self, caller: Caller, request: Ack) -> tuple[Id, ...]:  # noqa: ARG002
        return await self._require_local_leader().dispatcher.ping_nodes()

    async def admit(self, caller: Caller, request: NodeJoinRequest) -> JoinedNode:
        return await self._require_local_leader().certificates.join(caller, request)

    async def report_tunnel(self, caller: Caller, request: WireGuardReport) -> Ack:
        return await self._require_local_leader().certificates.report_tunnel(caller, request)

    # -- leader only, never forwarded ------------------------------------------------------------------------
    async def session(self, caller: Caller, requests: AsyncIterator[FromNode]) -> AsyncIterator[ToNode]:
        """Serve a node's session while this manager is the leader. Followers redirect to the leader."""
        leader_state = await self._wait_local_leader()
        async with aclosing(leader_state.dispatcher.session(caller, requests)) as messages:
            async for message in messages:
                yield message

    async def renew(self, caller: Caller, request: CertificateRequest) -> IssuedCertificate:
        return await (await self._wait_local_leader()).certificates.renew(caller, request)

    async def renew_expired(self, request: ExpiredRenewalRequest) -> IssuedCertificate:
        """Renew an expired certificate on behalf of the bootstrap server.

        This is not an RPC, because the caller has no valid certificate.
        """
        return await (await self._wait_local_leader()).certificates.renew_expired(request)

    async def join(self, caller: Caller, request: MemberRequest) -> MemberResponse:
        return await (await self._wait_local_leader()).membership.join(caller, request)

    async def settle(self, caller: Caller, request: SplitBrainClaim) -> SplitBrainVerdict:
        return await (await self._wait_local_leader()).membership.settle(caller, request)

    async def attach(self, caller: Caller, request: AttachRequest) -> AttachResponse:
        return await (await self._wait_local_leader()).attachments.attach(caller, request)

    async def detach(self, caller: Caller, request: DetachRequest) -> Ack:
        return await (await self._wait_local_leader()).attachments.detach(caller, request)

    async def leave(self, caller: Caller, request: Ack) -> Ack:
        leader = await self._wait_local_leader()
        await leader.dispatcher.reject_clone(caller)
        return await leader.membership.leave(caller, request)

    async def _wait_local_leader(self) -> LeaderState:
        """Wait for any ongoing election, then return the local leader state.

        Raises NoLeader with the leader's address if another manager is the leader.
        """
        await self._leader.wait_leader()
        return self._require_local_leader()

    def _require_local_leader(self) -> LeaderState:
        """Like `_wait_local_leader`, but without waiting."""
        leader_state = self._leader.get_leader_state()
        if leader_state is None:
            error = NoLeader("this manager is not the leader")
            error.leader_addr = self._leader.leader_addr()
            raise error
        return leader_state


async def _split_command(batch: CommandBatch) -> AsyncIterator[CommandBatch]:
    (encoded,) = batch.encoded
    for offset in range(0, len(encoded), MAX_BATCH_BYTES):
        yield replace(batch, encoded=(encoded[offset : offset + MAX_BATCH_BYTES],))


async def _read_local_usage(caller: Caller, request: UsageRequest, leader_state: LeaderState) -> UsagePage:
    page = await leader_state.dispatcher.usage(caller, request)
    return page if request.after else replace(page, scaling=leader_state.get_scaling_decisions())


async def _execute_command(control: Control, caller: Caller, encoded: bytes) -> CommandResult:
    try:
        return CommandResult(outcome=await control.execute(caller, _decoder.decode(encoded)))
    except msgspec.MsgspecError as decode_error:
        return _error_to_result(InvalidArgument(str(decode_error), code="malformed_request"))
    except ShoalError as error:
        return _error_to_result(error)
    except Exception:
        # Don't fail the other commands in the batch.
        log.exception("command from node %s failed", caller.node_id)
        return _error_to_result(Internal("internal error: see the leader's log for details"))


def _error_to_result(error: ShoalError) -> CommandResult:
    return CommandResult(
        error_class=wire_class_name(error), text=str(error), code=error.code, details=dict(error.details)
    )
