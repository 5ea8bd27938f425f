"""Keeps a replica's hostname when `stateful` is turned on or off. Pure.

Some applications, such as RabbitMQ, name their data directory after the host, so a new hostname would hide
the data. Volume records remember the hostname (`Volume.task_hostnames`), even after the service is removed.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import count

from msgspec.structs import replace

from manager.data.claims import get_stateful_owner
from manager.data.replicas import get_task_hostname
from manager.data.volumes import get_slot_pinned_volumes, has_fixed_primary
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Service, Volume
from shoal_common.api.services.stateful import replica_hostname
from shoal_common.api.specs import replica_count

_PLAIN_HOSTNAME = re.compile(r"[A-Za-z0-9-]+")
"""Kept names are not checked against team policy, so they must not be public names or another stack's."""


def keep_hostnames(snapshot: Snapshot, before: Service | None, after: Service) -> Service:
    """Return the service with the hostnames that its replicas' existing data was written under."""
    is_stateful, spec = after.extensions.stateful, after.spec
    if before is not None and before.extensions.stateful == is_stateful:
        return after
    kept: dict[str, str] = {}
    for slot, volume in _iter_existing_data(snapshot, after):
        hostname = volume.task_hostnames.get(spec.name, "")
        was_stateful = get_stateful_owner(snapshot, volume.id) is not None or hostname == replica_hostname(
            spec.name, spec.labels, slot
        )
        if hostname and (is_stateful or was_stateful or before is not None):
            kept.setdefault(str(slot), hostname)
    if not is_stateful:
        plain = {key: name for key, name in kept.items() if _PLAIN_HOSTNAME.fullmatch(name)}
        return replace(after, adopted_hostnames=plain)

    if before is not None:
        kept |= before.adopted_hostnames
        # The image's volumes are not known yet, so assume that a chosen hostname matters.
        if hostname := _get_chosen_hostname(snapshot, before):
            kept["1"] = hostname
    _check_hostnames(after, kept)
    return replace(after, adopted_hostnames=kept)


def _check_hostnames(service: Service, kept: Mapping[str, str]) -> None:
    """Raise FailedPrecondition unless each hostname is plain, and identifies only its own replica."""
    spec, uses = service.spec, Counter(hostname.lower() for hostname in kept.values())
    numbered = re.compile(re.escape(replica_hostname(spec.name, spec.labels, 0)[:-1]) + "([1-9][0-9]*)")
    for slot, hostname in kept.items():
        match = numbered.fullmatch(hostname.lower())
        if not _PLAIN_HOSTNAME.fullmatch(hostname):
            problem = "has characters other than letters, digits and hyphens"
        elif uses[hostname.lower()] > 1 or (match and match[1] != slot):
            problem = "is also the name of another replica"
        else:
            continue
        raise FailedPrecondition(
            f"cannot make service {spec.name} stateful: the data of replica {slot} may depend on the "
            f"hostname {hostname}, which {problem}. First change the hostname, and check that the service "
            "still finds its data",
            code="replica_data_hidden",
            service=spec.name,
        )


def _iter_existing_data(snapshot: Snapshot, service: Service) -> Iterator[tuple[int, Volume]]:
    """Yield each volume with data that the service mounts, with the lowest slot that mounts it."""
    template, seen = build_task_template(service.spec, service.extensions), set[str]()
    for slot in count(1):
        names = {
            *get_slot_pinned_volumes(snapshot, template, service.id, slot),
            *(snapshot.indexes.anonymous_volumes.get((service.spec.name, slot)) or ()),
        }
        volumes = [snapshot.volumes[name] for name in sorted(names - seen) if name in snapshot.volumes]
        # Replicas that are scaled away can have data too.
        if not volumes and (slot >= replica_count(service.spec) or not service.extensions.stateful):
            return
        seen |= names
        yield from ((slot, volume) for volume in volumes if has_fixed_primary(snapshot, volume))


def _get_chosen_hostname(snapshot: Snapshot, service: Service) -> str:
    """Return the hostname that the service's spec gives its first replica, or an empty string."""
    hostname = service.spec.task_template.container.hostname
    if "{{" not in hostname:
        return hostname
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired and task.node_id]
    return get_task_hostname(snapshot, min(tasks, key=lambda task: (task.slot, task.id))) if tasks else ""
