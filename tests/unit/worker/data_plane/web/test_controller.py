"""Which nodes serve host names, and from where their proxy connects."""

from shoal_common.api.network.endpoint import Peer, ServiceEndpoint
from shoal_common.api.specs import PortConfig
from worker.data_plane.plan.node_state import EndpointView
from worker.data_plane.web.controller import (
    find_port_conflict,
    list_ingress_peers,
    select_proxy_source_address,
)


def test_a_service_that_publishes_port_80_or_443_keeps_it() -> None:
    def publishing(port: int, protocol: str = "tcp") -> list[ServiceEndpoint]:
        return [
            ServiceEndpoint(
                service_id="1",
                name="traefik",
                ports=(PortConfig(protocol=protocol, published_port=port, target_port=80),),
            )
        ]

    assert find_port_conflict(publishing(443)) == "service traefik publishes port 443"
    assert not find_port_conflict([*publishing(8080), *publishing(443, "udp")])


def test_only_beside_nodes_that_balance_in_userspace_the_proxy_needs_an_address() -> None:
    one, two = (
        Peer(node_id="1", number=1, addr="192.0.2.1"),
        Peer(node_id="2", number=2, addr="192.0.2.2", in_routing_mesh=False),
    )
    assert select_proxy_source_address(EndpointView(peers={"1": one}), "1") == ""
    assert select_proxy_source_address(EndpointView(peers={"1": one, "2": two}), "1") == "192.0.2.1"
    assert select_proxy_source_address(EndpointView(peers={"1": one, "2": two}), "2") == ""


def test_visitors_of_the_console_are_only_passed_on_to_nodes_that_serve_names() -> None:
    peers = {
        str(number): Peer(
            node_id=str(number), number=number, addr=f"192.0.2.{number}", serves_http_ingress=serves
        )
        for number, serves in ((1, True), (2, False), (3, True))
    }
    assert list_ingress_peers(EndpointView(peers=peers), "1") == ("192.0.2.3",)
