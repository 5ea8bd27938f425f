"""Splits session messages that exceed the RPC size limit."""

from collections.abc import Callable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from shoal_common.api.assignment import Assignments, Endpoints
from shoal_common.api.network.endpoint import EndpointUpdate, ServiceEndpoint

MAX_CHUNK_BYTES = 2 << 20
"""Half of the 4 MiB message limit, so that a single oversized item still fits in its own chunk."""
_ASSIGNMENT_CHUNK_BYTES = 256 << 10
"""Smaller, because acknowledgments wait for the end of a chunk."""

_encoder = msgspec.msgpack.Encoder()


def split_assignments(message: Assignments) -> list[Assignments]:
    """Split an assignments message into chunks, which the node applies on receiving the last one.

    Secrets, configs and networks precede the tasks that depend on them.
    """
    if len(_encoder.encode(message)) <= _ASSIGNMENT_CHUNK_BYTES:
        return [message]
    header = Assignments(
        version=message.version,
        applies_to=message.applies_to,
        complete=message.complete,
        recovery=message.recovery,
    )
    chunks: list[Assignments] = []
    for field in ("secrets", "configs", "networks", "tasks"):
        for batch in _batch_by_size(getattr(message, field), limit=_ASSIGNMENT_CHUNK_BYTES):
            chunks.append(replace(header, more=True, **{field: batch}))
    removals = replace(
        header,
        removed_tasks=message.removed_tasks,
        removed_secrets=message.removed_secrets,
        removed_configs=message.removed_configs,
    )
    return [*chunks, removals]


def split_endpoint_update(update: EndpointUpdate) -> list[Endpoints]:
    """Split an endpoint update into chunks. All but the first are incremental updates at the same version.

    Service sizes are conservative estimates, because encoding every service for every node would be
    expensive.
    """
    if sum(map(_estimate_service_size, update.services)) + _size_without_services(update) <= MAX_CHUNK_BYTES:
        return [Endpoints(update=update)]
    continuation = replace(
        update,
        complete=False,
        peers=None,
        networks=None,
        data_keys=None,
        web=None,
        removed_services=(),
        services=(),
        backend_changes=(),
        peer_changes=None,
    )
    first = replace(update, services=(), backend_changes=())
    updates = [first]
    if update.web is not None:
        # Certificates can be as large as the rest of the update, so they get separate chunks.
        updates = [replace(first, web=replace(update.web, certificates=()))]
        for batch in _batch_by_size(update.web.certificates):
            updates.append(
                replace(continuation, web=replace(update.web, certificates=batch, removed_certificates=()))
            )
    for services in _batch_by_size(update.services, _estimate_service_size):
        updates.append(replace(continuation, services=services))
    for changes in _batch_by_size(update.backend_changes):
        updates.append(replace(continuation, backend_changes=changes))
    *earlier, last = updates
    chunks = [Endpoints(update=chunk, more=True) for chunk in earlier]
    return [*chunks, Endpoints(update=last)]


def _estimate_service_size(service: ServiceEndpoint) -> int:
    """Return an upper bound on the MessagePack-encoded size, in bytes."""
    name_size = 4 * len(service.name)  # at most four bytes per character in UTF-8
    size = 256 + name_size + 512 * len(service.all_ports)
    if service.backends:
        # Extrapolate from the first backend, because there may be thousands.
        address_count = len(service.backends[0].addresses)
        names_size = sum(32 + 2 * len(backend_name) for backend_name in service.backends[0].names)
        size += len(service.backends) * (288 + name_size + 64 * address_count + names_size)
    for network in service.networks:
        size += 128 + sum(4 * len(alias) + 4 for alias in network.aliases)
    if service.web is not None:
        size += _encoded_size(service.web)
    return size


def _size_without_services(update: EndpointUpdate) -> int:
    return len(_encoder.encode(replace(update, services=())))


def _encoded_size(item: object) -> int:
    return len(_encoder.encode(item))


def _batch_by_size[T](
    items: Sequence[T], size_of: Callable[[T], int] = _encoded_size, *, limit: int = MAX_CHUNK_BYTES
) -> Iterator[tuple[T, ...]]:
    batch: list[T] = []
    size = 0
    for item in items:
        item_size = size_of(item)
        if batch and size + item_size > limit:
            yield tuple(batch)
            batch, size = [], 0
        batch.append(item)
        size += item_size
    if batch:
        yield tuple(batch)
