"""A manager finds a restored swarm outside the mesh, and otherwise leaves its peers alone."""

import pytest
from msgspec.structs import replace

from node_agent.membership.mesh_recovery_probe import MeshRecoveryProbe
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import WireGuardAssignment
from tests.unit.worker.data_plane.wireguard.swarms import node
from tests.unit.worker.data_plane.wireguard.test_tunnel import Host, opened
from worker.data_plane.wireguard.keys import derive_public_key, generate_private_key

OLD = node(1, "203.0.113.1:51820", relays=True)
NEW = replace(OLD, wireguard=replace(OLD.wireguard, key=derive_public_key(generate_private_key())))
MANAGER = ManagerAddr(node_id=OLD.node_id, addr=f"{OLD.addr}:2377")


@pytest.mark.parametrize(
    ("peer", "is_fenced", "is_pinned"), [(NEW, True, True), (NEW, False, False), (OLD, True, False)]
)
async def test_only_the_unknown_key_of_a_fencing_manager_is_pinned(peer, is_fenced, is_pinned):
    host, fenced_by = Host(), []
    tunnel = await opened(host)
    await tunnel.set_peers([OLD])
    response = WireGuardAssignment(subnet="x", peers=(peer,), managers=(MANAGER,), is_fenced=is_fenced)

    async def probe(address, status):
        return response

    def list_keys():
        return [known.wireguard.key for known in tunnel.peers]

    runner = MeshRecoveryProbe(
        tunnel,
        other_managers=lambda: [MANAGER],
        external_addresses=lambda: ["203.0.113.1:2377"],
        probe=probe,
        on_fenced=fenced_by.append,
        clock=host.clock,
    )
    assert await runner.poll() is is_fenced
    await tunnel.set_peers([OLD])  # an update from the old swarm's leader
    assert list_keys() == [(NEW if is_pinned else OLD).wireguard.key]
    assert fenced_by == ([MANAGER.addr] if is_pinned else [])

    response = replace(response, is_fenced=False)
    await runner.poll()
    assert list_keys() == [OLD.wireguard.key]
