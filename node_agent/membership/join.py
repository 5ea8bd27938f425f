"""`swarm join`: tries each manager in turn, authenticating with the join token's secret.

A host that lost its `swarm` directory may still have the containers or journal of its previous node. It sends
those node IDs with the request, so that the leader can restore its identity.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from node_agent.host.addresses import is_local_address, split_port
from node_agent.membership.clock_skew import check_clock_skew
from node_agent.membership.lifecycle import NodeLifecycle
from node_agent.membership.node_addresses import resolve_node_addresses
from node_agent.membership.swarm_node import Enrollment
from node_agent.membership.wireguard_join import WireGuardSetup, prepare_wireguard, save_wireguard_state
from node_agent.process import system
from node_agent.state.directory import NodeMetadata
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import JoinedNode, NodeJoinRequest, WireGuardAssignment
from shoal_common.api.errors import InvalidValue, MissingField, ShoalError, Unavailable
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.operations.membership import JoinRequest
from shoal_common.api.states import Availability, Role
from shoal_common.rpc import bootstrap_client
from shoal_common.rpc.bootstrap_client import ClockSkewError, fetch_roots, fetch_wireguard_mesh
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.tokens import JoinToken, parse_join_token
from worker.data_plane.wireguard.tunnel import SavedMeshState
from worker.interfaces import CLUSTER_LABEL, NODE_LABEL, Engine, EngineError
from worker.tasks.journal import read_journal_header

log = logging.getLogger(__name__)


class JoinResult(NamedTuple):
    """Node metadata and identity issued by a manager on a successful join."""

    node: NodeMetadata
    identity: Identity
    observed_addr: str = ""
    """Source address of the join request as seen by the manager, or "" if not reported."""
    wireguard: SavedMeshState | None = None
    """Initial WireGuard keys and peers, if the cluster uses a WireGuard mesh."""


async def join_cluster(
    lifecycle: NodeLifecycle,
    request: JoinRequest,
    *,
    advertise: str,
    clock: Clock,
    feature_level: int,
    previous_node_ids: Sequence[Id] = (),
) -> Sequence[str]:
    """Join a cluster, wait for the first session, and return warnings for the user.

    `advertise` is the default for a request without an advertise address. For `previous_node_ids`, see
    `find_previous_node_ids`.
    """
    lifecycle.check_not_enrolled()
    if not request.join_token:
        # As in Swarm, a missing token is reported only once there is a manager to ask for it.
        await check_managers_respond(request.remote_addrs)
    token = parse_join_token(request.join_token)
    if not request.remote_addrs:
        raise MissingField("at least one RemoteAddr is required to join", "RemoteAddrs")
    if request.availability not in {"", *Availability}:
        raise InvalidValue(
            f"invalid Availability: {request.availability!r}", "Availability", request.availability
        )
    advertise = request.advertise_addr or advertise
    lifecycle.state.remove_swarm_state()
    result = await request_join(
        request.remote_addrs,
        token,
        resolve_addresses=partial(
            resolve_node_addresses, request.listen_addr, advertise, request.data_path_addr
        ),
        prepare=lambda mesh: prepare_wireguard(
            mesh.subnet,
            listen=request.listen_addr,
            advertise=advertise,
            data_path=request.data_path_addr,
            endpoint=request.wireguard_endpoint,
            port=request.wireguard_port or mesh.port,
            opt_out="run `shoal swarm update --wireguard=false` on a manager",
            was_member=bool(previous_node_ids),
        ),
        clock=clock,
        feature_level=feature_level,
        previous_node_ids=previous_node_ids,
    )
    node, identity = result.node, result.identity
    # Write the metadata last: it marks the directory as belonging to a cluster.
    lifecycle.state.save_identity(identity)
    if result.wireguard is not None:
        save_wireguard_state(lifecycle.state.wireguard_file, result.wireguard)
    if node.node_id in previous_node_ids and lifecycle.state.read_role() is Role.MANAGER:
        # The node had a Raft log before, so the leader must remove the old member before it can vote again.
        lifecycle.state.mark_log_created()
    lifecycle.state.save_metadata(node)
    lifecycle.start(Enrollment(node, identity, request.availability))
    await lifecycle.wait_active()
    host = split_port(node.advertise_addr)[0]
    # Skip the NAT warning with WireGuard (which traverses NAT), with a separate data path address, or if the
    # user explicitly advertised the NAT address.
    if (
        node.tunnel is not None
        or node.data_path_addr != host
        or not is_local_address(host)
        or is_local_address(result.observed_addr)
    ):
        return ()
    return get_nat_warnings(result.observed_addr, host)


async def check_managers_respond(remotes: Sequence[str]) -> None:
    """Raise the last manager's error if none responds."""
    for number, remote in enumerate(remotes, start=1):
        try:
            return await bootstrap_client.ping(join_host_port(*split_port(remote)), timeout=10)
        except Unavailable:
            if number == len(remotes):
                raise
    return None


def get_nat_warnings(observed: str, advertised: str) -> Sequence[str]:
    """Return a warning if there is NAT between this host and the manager."""
    if observed in ("", advertised):
        return ()
    warning = (
        f"this host is behind NAT: it advertises {advertised} but connects to the manager from {observed}. "
        f"Nodes that cannot reach {advertised} cannot reach this node's tasks. Run `shoal swarm update "
        "--wireguard` on a manager, or rejoin with an --advertise-addr that all nodes can reach"
    )
    return (warning,)


async def find_previous_node_ids(engine: Engine, journal: Path) -> Sequence[Id]:
    """Return the IDs that this host used in clusters that it never left.

    The most recent ID comes from the worker journal. The rest come from container labels, most frequent
    first.
    """
    ids = []
    header = read_journal_header(journal)
    if header is not None:
        ids.append(header.node_id)
    try:
        # No label filter: the previous cluster ID is unknown.
        containers = await engine.list({})
    except EngineError as error:
        log.warning("failed to check this host for a previous swarm membership: %s", error)
        containers = []
    task_labels = [container.labels for container in containers if CLUSTER_LABEL in container.labels]
    counts = Counter(labels.get(NODE_LABEL, "") for labels in task_labels)
    ids += [node_id for node_id, _ in counts.most_common() if node_id]
    return tuple(dict.fromkeys(ids))


async def request_join(
    remotes: Sequence[str],
    token: JoinToken,
    *,
    resolve_addresses: Callable[[str], tuple[str, str, str]],
    prepare: Callable[[WireGuardAssignment], WireGuardSetup],
    clock: Clock,
    feature_level: int = FEATURE_LEVEL,
    previous_node_ids: Sequence[Id] = (),
) -> JoinResult:
    """Send a join request to each manager until one accepts it. Raises the last error if none does.

    `resolve_addresses` returns the listen, advertise and data path addresses, given the manager's host. If
    the cluster uses WireGuard, `prepare` is called with the mesh's subnet and port instead.
    """
    key = generate_private_key()
    request = NodeJoinRequest(
        node_id=system.generate_id(),
        secret=token.secret,
        csr=create_csr(key),
        feature_level=feature_level,
        previous_node_ids=tuple(previous_node_ids),
    )
    last_error: ShoalError = Unavailable(
        "no manager address specified", code="missing_field", field="RemoteAddrs"
    )
    for remote in remotes:
        address = join_host_port(*split_port(remote))
        try:
            # The token pins the CA digest, so the manager is authenticated before the secret is sent.
            roots = await fetch_roots(address, token, timeout=10)
            mesh = await fetch_wireguard_mesh(address, roots, timeout=10)
            if mesh.subnet:
                prepared = await asyncio.to_thread(prepare, mesh)
                response = await bootstrap_client.request_join(
                    address, roots, replace(request, wireguard=prepared.status), timeout=15
                )
                return _build_wireguard_join_result(
                    response,
                    prepared,
                    Identity(key=key, certificate=response.certificate, roots=response.roots),
                    address,
                )
            listen, advertise, data_path = await asyncio.to_thread(resolve_addresses, split_port(remote)[0])
            addressed = replace(request, addr=split_port(advertise)[0], data_path_addr=data_path)
            response = await bootstrap_client.request_join(address, roots, addressed, timeout=15)
        except ClockSkewError as error:
            # The TLS error does not show which clock is wrong.
            last_error = Unavailable(
                await check_clock_skew(address, clock) or str(error), code="clock_skew", address=address
            )
        except Unavailable as unavailable_error:
            last_error = unavailable_error
        else:
            node = NodeMetadata(
                node_id=response.node_id,
                cluster_id=response.cluster_id,
                listen_addr=listen,
                advertise_addr=advertise,
                data_path_addr=data_path,
                # The first session provides the manager's ID and the full list.
                managers=(ManagerAddr(node_id="", addr=address),),
            )
            identity = Identity(key=key, certificate=response.certificate, roots=response.roots)
            return JoinResult(node, identity, response.observed_addr)
    raise last_error


def _build_wireguard_join_result(
    response: JoinedNode, prepared: WireGuardSetup, identity: Identity, join_address: str
) -> JoinResult:
    """Build the join result for a cluster that uses a WireGuard mesh."""
    assignment = response.wireguard
    if assignment is None:
        raise Unavailable(
            "the manager did not allocate a WireGuard mesh address for this node. Try again",
            code="wireguard_address_not_allocated",
        )
    settings = prepared.build_settings(assignment.subnet, assignment.number, join_addresses=(join_address,))
    metadata = NodeMetadata(
        node_id=response.node_id,
        cluster_id=response.cluster_id,
        listen_addr=prepared.listen,
        advertise_addr=prepared.advertise_address(settings),
        data_path_addr=settings.address,
        managers=assignment.managers,
        tunnel=settings,
    )
    wireguard_state = SavedMeshState(keys=(prepared.key,), peers=assignment.peers)
    return JoinResult(metadata, identity, wireguard=wireguard_state)
