"""Seeded random histories of a node's network state, with every kind of service."""

from collections.abc import Iterator
from random import Random

import msgspec
from msgspec.structs import replace

from shoal_common.api.ingress.web import WebSite
from shoal_common.api.network.endpoint import (
    Backend,
    BackendChanges,
    EndpointUpdate,
    NetworkAttachment,
    OverlayNetwork,
    Peer,
    PeerChanges,
    ServiceEndpoint,
    ServiceNetwork,
    sort_backends,
)
from shoal_common.api.services.roles import PRIMARY, REPLICA
from shoal_common.api.specs import PortConfig
from worker.data_plane.plan.node_state import (
    EndpointView,
    LocalTask,
    NodeNetworkState,
    apply_endpoint_update,
    with_task,
    with_unreachable,
    with_view,
    without_task,
)

NODE_ID = "n1"
NETWORKS = tuple(
    OverlayNetwork(
        network_id=name,
        name=name,
        subnet=f"10.{number}.0.0/16",
        gateway=f"10.{number}.0.1",
        vni=4096 + number,
        ipv6_subnet="fd00:2::/64" if name == "two" else "",
    )
    for number, name in enumerate(("one", "two"), 1)
)
GATEWAYS = {network.network_id: network.gateway for network in NETWORKS}
_NODE_NUMBERS = range(1, 6)
_SERVICES = "abc"
_NO_PROCESS = 1 << 30


def generate_history(seed: int, steps: int) -> Iterator[NodeNetworkState]:
    """Yield successive states. Most steps change one task, and some are combined as on a busy node."""
    history = _History(Random(seed))
    for _ in range(steps):
        yield history.state
        for _ in range(history.rng.choice((1, 1, 1, 3))):
            history.step()


class _History:
    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self._serial = 0
        self.state = NodeNetworkState()
        self._send(
            complete=True,
            peers=tuple(map(self._make_peer, _NODE_NUMBERS)),
            networks=NETWORKS,
            services=tuple(map(self._make_service, _SERVICES)),
            ingress_subnet="10.96.0.0/20",
        )
        for _ in range(4):
            self._change_local_task()

    def step(self) -> None:
        actions = {
            self._change_backends: 16,
            self._change_local_task: 6,
            self._change_peers: 3,
            self._change_service: 2,
            self._change_anything_else: 1,
        }
        self.rng.choices(list(actions), list(actions.values()))[0]()

    def _chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def _send(self, **fields: object) -> None:
        update = replace(EndpointUpdate(version=self.state.view.version + 1), **fields)
        self.state = with_view(self.state, apply_endpoint_update(self.state.view, update))

    def _make_peer(self, number: int) -> Peer:
        return Peer(
            node_id=f"n{number}",
            number=number,
            addr=f"192.0.{self.rng.choice((2, 2, 3))}.{number}",
            in_routing_mesh=self._chance(0.95 if number == 1 else 0.8),
            firewalled=self._chance(0.2),
        )

    def _make_service(self, key: str, backends: tuple[Backend, ...] | None = None) -> ServiceEndpoint:
        number, chance = _SERVICES.index(key), self._chance
        has_roles, has_site = chance(0.3), chance(0.3)
        networks = tuple(
            ServiceNetwork(
                network_id=network.network_id,
                # Services briefly claim the same address or port after it is reassigned.
                vip="" if chance(0.15) else f"10.{index}.0.{10 + (0 if chance(0.1) else number)}",
                aliases=("db",) if chance(0.3) else (),
                replicas={"host-1": f"10.{index}.1.{number + 1}"} if chance(0.2) else {},
                role_vips={PRIMARY: f"10.{index}.0.{20 + number}", REPLICA: f"10.{index}.0.{30 + number}"}
                if has_roles
                else {},
            )
            for index, network in enumerate(NETWORKS, 1)
            if chance(0.8)
        )
        ports = [
            PortConfig(
                protocol=protocol,
                published_port=8000 + (0 if chance(0.15) else number),
                target_port=self.rng.choice((80, 81)),
                host_ip="192.0.2.1" if chance(0.2) else "",
            )
            for protocol in ("tcp", "udp")
            if chance(0.7)
        ]
        if has_site:
            ports.append(PortConfig(published_port=9000 + number, target_port=80, host_ip="127.0.0.1"))
        if backends is None:
            backends = sort_backends(
                self._make_backend() for _ in range(self.rng.choice((0, 2, 4, 8, 15, 60)))
            )
        return ServiceEndpoint(
            service_id=key,
            name=f"web-{key}",
            stack=self.rng.choice(("", "shop")),
            affinity="client-ip" if chance(0.15) else "",
            prefer_local=chance(0.25),
            ipv6=chance(0.4),
            networks=networks,
            ports=tuple(ports),
            primary_ports=(PortConfig(published_port=7000 + number, target_port=80),) if has_roles else (),
            web=WebSite(ports={80: 9000 + number}, sticky=chance(0.7)) if has_site else None,
            backends=backends,
        )

    def _make_backend(self) -> Backend:
        self._serial += 1
        serial = self._serial
        backend = Backend(
            task_id=f"t{serial}",
            node_id=f"n{self.rng.choice(_NODE_NUMBERS)}",
            slot=self.rng.choice((0, 1, 2, serial % 900)),
            addresses={
                network.network_id: f"10.{index}.{1 + serial // 250}.{1 + serial % 250}"
                for index, network in enumerate(NETWORKS, 1)
                if self._chance(0.9)
            },
            container_name=f"web.t{serial}",
            names=(f"host-{serial % 3}",) if self._chance(0.5) else (),
            affinity_index=self.rng.randrange(2),
        )
        return self._vary(backend)

    def _vary(self, backend: Backend) -> Backend:
        is_ready = self._chance(0.6)
        return replace(
            backend,
            ready=is_ready,
            fallback=not is_ready and self._chance(0.4),
            started=self._chance(0.5),
            container_id=f"{backend.task_id:c>12}".ljust(64, "0") if self._chance(0.7) else "",
            role=self.rng.choices(("", REPLICA, PRIMARY), (4, 4, 1))[0],
            target_ports={"8000/tcp": 79, "9001/tcp": 79} if self._chance(0.2) else {},
        )

    def _pick_service(self) -> ServiceEndpoint | None:
        return self.state.view.services.get(self.rng.choice(_SERVICES))

    def _change_backends(self) -> None:
        if (service := self._pick_service()) is None:
            return
        known = self.rng.sample(service.backends, min(len(service.backends), self.rng.choice((1, 1, 1, 7))))
        removed = [backend.task_id for backend in known if self._chance(0.3)]
        changed = [self._vary(backend) for backend in known if backend.task_id not in removed]
        if self._chance(0.35):
            changed.append(self._make_backend())
        changes = BackendChanges(
            service_id=service.service_id,
            version=self.state.view.version + 1,
            backends=tuple(changed),
            removed=tuple(removed),
        )
        self._send(backend_changes=(changes,))

    def _change_local_task(self) -> None:
        service = self._pick_service()
        backends = [
            backend for backend in (service.backends if service else ()) if backend.node_id == NODE_ID
        ]
        if self.state.tasks and self._chance(0.2):
            self.state = without_task(self.state, self.rng.choice(sorted(self.state.tasks)))
        elif service is not None and backends:
            backend = self.rng.choice(backends)
            task = LocalTask(
                task_id=backend.task_id,
                service_id=service.service_id,
                addresses=backend.addresses,
                pid=_NO_PROCESS if self._chance(0.9) else 0,
                deregistered=self._chance(0.25),
                closed=self._chance(0.15),
                was_ready=self._chance(0.5),
                demoted=self._chance(0.15),
            )
            if task.task_id not in self.state.removed_tasks:
                self.state = with_task(self.state, task)

    def _change_peers(self) -> None:
        number = self.rng.choice(_NODE_NUMBERS)
        if self._chance(0.4):
            others = frozenset(f"n{other}" for other in _NODE_NUMBERS[1:] if self._chance(0.4))
            self.state = with_unreachable(self.state, others)
        elif number > 1 and self._chance(0.3):
            self._send(peer_changes=PeerChanges(removed=(f"n{number}",)))
        else:
            self._send(peer_changes=PeerChanges(peers=(self._make_peer(number),)))

    def _change_service(self) -> None:
        key = self.rng.choice(_SERVICES)
        known = self.state.view.services.get(key)
        if known is not None and self._chance(0.2):
            self._send(removed_services=(key,))
        else:
            self._send(services=(self._make_service(key, None if known is None else known.backends),))

    def _change_anything_else(self) -> None:
        if self._chance(0.3):
            self._send(ingress_subnet=self.rng.choice(("10.96.0.0/20", "10.97.0.0/20")))
        elif self._chance(0.5):
            box = NetworkAttachment(id="box", node_id="n2", address="10.1.1.5", name="box")
            first = replace(NETWORKS[0], attachments=(box,) if self._chance(0.6) else ())
            self._send(networks=(first, NETWORKS[1]))
        else:
            # A complete update, which shares no objects with the previous view.
            content = msgspec.msgpack.encode(self.state.view)
            self.state = with_view(self.state, msgspec.msgpack.decode(content, type=EndpointView))
