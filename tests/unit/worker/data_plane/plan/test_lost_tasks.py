"""Connections to a task are reset once if it is lost with its node, and in no other case."""

import pytest
from msgspec.structs import replace

from shoal_common.api.network.endpoint import (
    Backend,
    BackendChanges,
    EndpointUpdate,
    OverlayNetwork,
    Peer,
    PeerChanges,
    ServiceEndpoint,
)
from shoal_common.api.specs import PortConfig
from worker.data_plane.plan import lost_tasks
from worker.data_plane.plan.flows import LostDestinations
from worker.data_plane.plan.node_state import EndpointView, LocalTask, NodeNetworkState

NETWORK = OverlayNetwork(network_id="net", name="net", subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097)
PEERS = {
    f"n{number}": Peer(node_id=f"n{number}", number=number, addr=f"192.0.2.{number}") for number in (1, 2, 3)
}
SERVING = Backend(task_id="old", node_id="n2", ready=True, container_id="c", addresses={"net": "10.0.1.5"})
UNREADY = replace(SERVING, ready=False)
WAITING = replace(UNREADY, node_lost=True)
ABANDONED = replace(WAITING, abandoned=True)
NOTHING = LostDestinations()
ADDRESS = {"app": frozenset({"10.0.1.5"})}
EVERYTHING = LostDestinations(addresses=ADDRESS, ports=frozenset({("192.0.2.2", 5432), ("10.96.0.2", 5432)}))


class Client:
    """Node n1, with one task on the server's network and one on another."""

    def __init__(self) -> None:
        tasks = {
            "app": LocalTask(task_id="app", service_id="app", addresses={"net": "10.0.1.9"}),
            "other": LocalTask(task_id="other", service_id="other", addresses={"other": "10.0.1.9"}),
        }
        self.state = NodeNetworkState(tasks=tasks)
        self.see(SERVING)

    def see(self, *backends: Backend, peers=PEERS, is_resync: bool = False) -> LostDestinations:
        ports = (
            PortConfig(protocol="tcp", published_port=5432),
            PortConfig(protocol="udp", published_port=53),
        )
        service = ServiceEndpoint(service_id="db", name="db", ports=ports, backends=backends)
        view = EndpointView(
            peers=peers, networks={"net": NETWORK}, services={"db": service}, ingress_subnet="10.96.0.0/20"
        )
        lost = lost_tasks.track_lost_tasks(self.state, view, "n1", is_resync=is_resync)
        self.state = replace(self.state, view=view, lost_tasks=lost)
        return self._reconcile()

    def wait(self) -> LostDestinations:
        self.state = lost_tasks.with_grace_expired(self.state, lost_tasks.find_abandoned(self.state))
        return self._reconcile()

    def _reconcile(self) -> LostDestinations:
        reset = lost_tasks.find_lost_destinations(self.state)
        self.state = lost_tasks.with_resets_done(self.state, self.state)
        return reset


def test_abandoned_task_is_reset_once_after_the_grace_period() -> None:
    client = Client()
    assert [client.see(WAITING), client.wait(), client.see(ABANDONED)] == [NOTHING] * 3
    assert client.wait() == EVERYTHING
    assert [client.see(ABANDONED, is_resync=True), client.wait(), client.see()] == [NOTHING] * 3
    assert not client.state.lost_tasks


def test_abandoned_task_drains_if_its_node_returns_within_the_grace_period() -> None:
    client = Client()
    assert [client.see(ABANDONED), client.see(UNREADY), client.wait()] == [NOTHING] * 3


def test_ordinary_update_tracks_and_resets_nothing() -> None:
    client = Client()
    for backends in ([UNREADY], []):
        assert [client.see(*backends), client.wait()] == [NOTHING] * 2
        assert not client.state.lost_tasks


@pytest.mark.parametrize(("backend", "expected"), [(SERVING, False), (UNREADY, False), (WAITING, True)])
def test_only_updates_that_may_report_a_loss_are_examined(backend: Backend, expected: bool) -> None:
    delta = BackendChanges(service_id="db", version=1, backends=(backend,), removed=("ended",))
    service = ServiceEndpoint(service_id="db", name="db", backends=(backend,))
    assert lost_tasks.may_report_loss(EndpointUpdate(version=1, backend_changes=(delta,))) is expected
    assert lost_tasks.may_report_loss(EndpointUpdate(version=1, services=(service,))) is expected
    assert lost_tasks.may_report_loss(EndpointUpdate(version=1, peer_changes=PeerChanges(removed=("n2",))))


def test_own_task_is_never_lost() -> None:
    client = Client()
    assert [client.see(replace(ABANDONED, node_id="n1")), client.wait()] == [NOTHING] * 2
    assert client.see(is_resync=True) == NOTHING


@pytest.mark.parametrize("history", [[WAITING], [ABANDONED], [WAITING, SERVING]])
def test_task_that_ends_after_an_outage_is_reset_at_once(history: list[Backend]) -> None:
    client = Client()
    assert [client.see(backend) for backend in history] == [NOTHING] * len(history)
    assert client.see() == EVERYTHING
    assert not client.state.lost_tasks


def test_task_of_a_removed_node_is_reset_even_if_the_node_was_never_down() -> None:
    assert Client().see(peers={"n1": PEERS["n1"]}) == EVERYTHING


def test_task_that_ended_unobserved_is_reset_unless_its_successor_may_have_clients() -> None:
    successor = replace(UNREADY, task_id="new")
    assert Client().see(replace(successor, node_id="n3"), is_resync=True) == EVERYTHING
    assert Client().see(successor, is_resync=True) == NOTHING
    sibling = replace(successor, addresses={"net": "10.0.1.6"})
    assert Client().see(sibling, is_resync=True) == LostDestinations(addresses=ADDRESS)


@pytest.mark.parametrize(("stateless", "expected"), [(True, EVERYTHING), (False, NOTHING)])
def test_stateless_task_is_reset_once_another_is_ready(stateless: bool, expected: LostDestinations) -> None:
    client, lost = Client(), replace(WAITING, stateless=stateless)
    other = Backend(task_id="other", node_id="n3")
    assert [client.see(lost, other), client.wait()] == [NOTHING] * 2
    assert [client.see(lost, replace(other, ready=True)), client.wait()] == [NOTHING, expected]
