"""Each published port leads to the tasks that can serve it, whatever the order of the changes."""

from itertools import product

from shoal_common.api.ingress.web import WebRoute, WebSite
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint
from shoal_common.api.specs import PortConfig
from tests.unit.worker.data_plane.plan.test_replica_names import NODES
from worker.data_plane.plan.service_entries import LocalBackend
from worker.data_plane.plan.service_model import ServiceModel

SERVICE = ServiceEndpoint(
    service_id="s",
    name="s",
    ports=tuple(
        PortConfig(protocol=protocol, published_port=published, target_port=target)
        for protocol, published, target in (("tcp", 8080, 80), ("tcp", 5000, 5005), ("udp", 5000, 5005))
    ),
    web=WebSite(routes=(WebRoute(host="a.test", port=80, protocol="https"),), ports={80: 8080}),
    has_protocol_changes=True,
)
READY, STARTING = {"ready": True}, {"fallback": True, "standby": True}
NO_WEB, NO_DEBUG = (STARTING | {"closed_ports": (port,)} for port in (80, 5005))
PLAIN = READY | {"protocols": (("a.test", ""),)}
CASES = [
    ((READY, READY, STARTING), ["ab", "ab", "ab"]),
    ((NO_DEBUG, {}, {}), ["a", "a", "a"]),
    ((NO_DEBUG, READY, STARTING), ["ab", "b", "ab"]),
    ((NO_DEBUG, NO_WEB, {}), ["a", "b", "ab"]),
    ((NO_DEBUG, STARTING, {}), ["a", "b", "a"]),
    ((PLAIN, STARTING, STARTING), ["a", "a", "a"]),
    ((PLAIN, READY, {}), ["a", "ab", "ab"]),
    ((PLAIN, READY, READY), ["bc", "abc", "abc"]),
]
"""The states of tasks a, b and c, and the tasks behind each port."""


def test_each_port_chooses_its_own_tasks():
    local = {name: LocalBackend(deregistered=False, address=name) for name in "abc"}
    for (before, _), (after, expected) in product(CASES, repeat=2):
        model, entries = ServiceModel(SERVICE), {}
        for name, flags in zip("abcabc", (*before, *after), strict=True):
            entries |= model.update({name: Backend(task_id=name, node_id="n1", **flags)}, local, NODES)
        assert ["".join(port.local) for port in entries["s"].published] == expected, (before, after)
