"""Large dispatcher messages are split into chunks under 4 MiB without losing content."""

import msgspec
from msgspec.structs import replace

from manager.dispatcher.chunks import MAX_CHUNK_BYTES, split_assignments, split_endpoint_update
from shoal_common.api.assignment import AssignedConfig, AssignedSecret, AssignedTask, Assignments, Endpoints
from shoal_common.api.ingress.web import WebCertificate, WebProxyConfig
from shoal_common.api.network.endpoint import Backend, EndpointUpdate, Peer, ServiceEndpoint, ServiceNetwork
from shoal_common.api.specs import ContainerSpec, PortConfig, TaskSpec
from shoal_common.api.states import TaskState

LIMIT = 4 << 20


def size(message: Assignments | Endpoints) -> int:
    return len(msgspec.msgpack.encode(message))


def big_task(number: int) -> AssignedTask:
    container = ContainerSpec(image="i", args=("x" * 100_000,))
    return AssignedTask(
        id=f"t{number}", service_id="s", service_name="s", slot=number, node_id="n",
        spec=TaskSpec(container_spec=container), desired_state=TaskState.RUNNING,
    )  # fmt: skip


def test_small_message_is_not_split() -> None:
    message = Assignments(version=3, complete=True, tasks=(big_task(1),))
    assert split_assignments(message) == [message]
    update = EndpointUpdate(version=3, complete=True)
    assert split_endpoint_update(update) == [Endpoints(update=update)]


def test_large_assignments_are_split_without_loss() -> None:
    message = Assignments(
        version=9,
        applies_to=4,
        tasks=tuple(big_task(number) for number in range(100)),
        secrets=tuple(
            AssignedSecret(id=f"x{one}", version=1, name="x", data=b"s" * 500_000) for one in range(10)
        ),
        configs=tuple(
            AssignedConfig(id=f"c{one}", version=1, name="c", data=b"c" * 1_000_000) for one in range(5)
        ),
        recovery=7,
        removed_tasks=("old",),
        removed_secrets=("x",),
    )
    parts = split_assignments(message)
    assert len(parts) > 5
    assert all(size(part) < LIMIT for part in parts)
    assert [part.more for part in parts] == [True] * (len(parts) - 1) + [False]
    assert {(part.version, part.applies_to, part.complete, part.recovery) for part in parts} == {
        (9, 4, False, 7)
    }
    for field in ("tasks", "secrets", "configs", "removed_tasks", "removed_secrets"):
        assert tuple(one for part in parts for one in getattr(part, field)) == getattr(message, field)


def test_large_endpoint_update_is_split_without_loss() -> None:
    services = tuple(ServiceEndpoint(service_id=f"s{one}", name="x" * 200_000) for one in range(40))
    peers = (Peer(node_id="n", number=1, addr="10.0.0.1"),)
    update = EndpointUpdate(
        version=9, complete=True, peers=peers, networks=(), services=services, ingress_subnet="10.0.0.0/20"
    )
    parts = split_endpoint_update(update)
    assert all(size(part) < LIMIT for part in parts)
    assert [part.more for part in parts] == [True] * (len(parts) - 1) + [False]
    assert [part.update.complete for part in parts] == [True] + [False] * (len(parts) - 1)
    assert {part.update.version for part in parts} == {9}
    assert tuple(one for part in parts for one in part.update.services) == services
    assert [part.update.peers for part in parts] == [peers] + [None] * (len(parts) - 1)


def test_certificates_are_chunked_and_resent_only_when_changed() -> None:
    """A thousand are larger than a message may be."""
    first = WebProxyConfig(
        certificates=tuple(WebCertificate(names=(f"a{one}",), pem=b"x" * 5000) for one in range(1000)),
        thumbprint="a",
    )
    renewed = WebCertificate(names=("a7",), pem=b"y" * 5000)
    second = replace(first, certificates=(*first.certificates[8:], renewed), thumbprint="")
    held = WebProxyConfig()
    for before, after, is_complete in ((None, first, True), (first, second, False)):
        parts = split_endpoint_update(EndpointUpdate(version=9, complete=is_complete, web=after.diff(before)))
        assert all(size(part) < LIMIT for part in parts)
        assert not any(part.update.complete for part in parts[1:])
        for part in parts:
            held = held if part.update.web is None else held.apply_update(part.update.web)
        assert (held.thumbprint, set(held.certificates)) == (after.thumbprint, set(after.certificates))
    assert second.diff(first).certificates == (renewed,)
    assert len(second.diff(first).removed_certificates) == 7


def test_chunks_stay_within_the_limit_with_maximum_length_fields() -> None:
    """The longest that names, ids and addresses can be: the estimate must still be above what is sent."""
    name, long_id = "é" * 63, "z" * 25
    backend = Backend(
        task_id=long_id, node_id=long_id, slot=2**31, ready=True,
        addresses={f"{one}{long_id[1:]}": "255.255.255.255" for one in range(3)}, container_name=f"{name}.{long_id}.{long_id}",
    )  # fmt: skip
    service = ServiceEndpoint(
        service_id=long_id, name=name, version=2**60, dnsrr=True,
        networks=tuple(ServiceNetwork(network_id=long_id, vip="255.255.255.255", aliases=(name,) * 3) for _ in range(3)),
        ports=(PortConfig(name=name, protocol="tcp", target_port=65535, published_port=65535, publish_mode="ingress"),) * 3,
        backends=(backend,) * 100,
    )  # fmt: skip
    parts = split_endpoint_update(EndpointUpdate(version=9, complete=True, services=(service,) * 300))
    assert len(parts) > 2
    assert all(size(part) <= MAX_CHUNK_BYTES for part in parts)
