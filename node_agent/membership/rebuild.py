"""Rebuilds a manager's corrupt identity files from the CA key and addresses in its Raft log.

Otherwise, one corrupt file would destroy a single-manager cluster. All functions block.
"""

from pathlib import Path

from manager.store.snapshot import Snapshot
from node_agent.host.addresses import is_local_address, split_port
from node_agent.membership.recover import issue_identity, replay_stored_log
from node_agent.state.damage import CorruptFileError, read_state_file
from node_agent.state.directory import NodeMetadata, read_identity, read_metadata, restore_wireguard_settings
from node_agent.state.key_files import KeyFiles
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.errors import ShoalError
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.network.wireguard import is_mesh_address
from shoal_common.api.objects import Node
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, parse_certificate
from shoal_common.system.raft_storage import has_log


def rebuild_identity(swarm_dir: Path, keys: KeyFiles, *, now: int) -> tuple[NodeMetadata, Identity] | None:
    """Return the node's metadata and identity with any corrupt parts regenerated. Writes nothing.

    Returns None if the node is not a manager, or if its log or the CA key is unavailable.
    """
    if not has_log(swarm_dir / "raft"):
        return None
    try:
        metadata = read_metadata(swarm_dir)
    except CorruptFileError:
        metadata = None
    try:
        ids = metadata or read_state_file(swarm_dir / "node.crt", parse_certificate)
        snapshot = replay_stored_log(swarm_dir, keys, ids.cluster_id)
    except ShoalError:
        return None
    local_node = snapshot.nodes.get(ids.node_id)
    if (
        snapshot.cluster is None
        or local_node is None
        or local_node.member is None
        or local_node.spec.role is not Role.MANAGER
    ):
        return None
    try:
        identity: Identity | None = read_identity(swarm_dir, keys)
    except CorruptFileError:
        identity = issue_identity(snapshot.cluster, local_node.id, now=now)
    if identity is None:
        return None
    return metadata or restore_wireguard_settings(
        swarm_dir, _metadata_from_snapshot(snapshot, local_node, local_node.member.addr)
    ), identity


def _metadata_from_snapshot(snapshot: Snapshot, local_node: Node, address: str) -> NodeMetadata:
    assert snapshot.cluster is not None
    host, port = split_port(address)
    mesh = snapshot.cluster.wireguard
    # The log does not record the listen address. Binding to the advertise address adds no exposure.
    can_bind = is_local_address(host) and not (mesh and is_mesh_address(host, mesh))
    return NodeMetadata(
        node_id=local_node.id,
        cluster_id=snapshot.cluster.id,
        listen_addr=address if can_bind else join_host_port("0.0.0.0", port),
        advertise_addr=address,
        data_path_addr=local_node.data_path_addr or host,
        managers=tuple(
            ManagerAddr(node_id=node.id, addr=node.member.addr)
            for node in snapshot.nodes.values()
            if node.member is not None
        ),
    )
