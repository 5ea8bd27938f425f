"""What happens to a published port that bypasses a route's access rules. Pure.

Unless the service sets `web_open_port`, admission rejects a change that adds such a port. One can still come
from 2.0.0, from a rollback or a restore, or from Traefik labels that begin to apply. The allocator then
closes it if the whole hostname is protected. Otherwise, visitors may depend on it, and `status` reports it.

Closing changes no spec and restarts no task, so an unchanged file can still be deployed.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from manager.store.indexes import get_published_ports
from manager.store.snapshot import Snapshot
from manager.web.routes import translate_service
from shoal_common.api.changes import Put
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ingress.bypasses import Bypass, find_bypasses
from shoal_common.api.ingress.web import Web
from shoal_common.api.labels import OPEN_PORTS_LABEL
from shoal_common.api.objects import LOOPBACK, Service
from shoal_common.text.humanize import format_names
from shoal_common.text.suggestion import Suggestion


def list_bypasses(snapshot: Snapshot, service: Service, web: Web | None) -> list[Bypass]:
    """Return the bypasses of the service's routes that the user has not accepted."""
    if service.extensions.web_open_port or service.id in snapshot.settings.get(OPEN_PORTS_LABEL, "").split():
        return []
    return find_bypasses(web, get_published_ports(service.spec))


def is_closed(snapshot: Snapshot, bypass: Bypass) -> bool:
    """Ports stay open until every manager can store the option that reopens them."""
    return bypass.is_whole and snapshot.feature_level >= LEVEL_3_0


def list_open_nodes(snapshot: Snapshot, service: Service, bypass: Bypass) -> list[str]:
    """Return the names of the nodes that serve a closed port in host mode, because they can't filter it."""
    if bypass.port.publish_mode != "host" or not is_closed(snapshot, bypass):
        return []
    tasks = snapshot.select_tasks(service.id, lambda task: not task.state.is_terminal)
    nodes = filter(None, map(snapshot.nodes.get, {task.node_id for task in tasks}))
    return sorted(node.called for node in nodes if not node.description.can_filter_traffic)


def describe_bypass(snapshot: Snapshot, service: Service, bypass: Bypass) -> str:
    subject, rules = f"{bypass.label} of {service.spec.name}", f"the access rules of {bypass.address}"
    if nodes := list_open_nodes(snapshot, service, bypass):
        return (
            f"{subject} bypasses {rules} on {format_names(nodes, 3)}. A node needs Shoal 3.0 and kernel "
            "networking to close a port in host mode"
        )
    if is_closed(snapshot, bypass):
        return f"{subject} is closed to other hosts, because it would bypass {rules}"
    return f"{subject} bypasses {rules}"


def explain_bypass(snapshot: Snapshot, service: Service, bypass: Bypass) -> str:
    name = service.spec.name
    return (
        f"{describe_bypass(snapshot, service, bypass)}. Unpublish it with "
        f"`{Suggestion('service update --publish-rm', bypass.port.target_port, name)}`, or let everyone use "
        f"it with `{Suggestion('service update --web-open-port', name)}`"
    )


# -- admission -----------------------------------------------------------------------------------------------
def check_open_ports(snapshot: Snapshot, after: Service, before: Service | None = None) -> None:
    """Raise InvalidArgument if the service gains a bypass."""
    name = after.spec.name
    for bypass in _find_new_bypasses(snapshot, after, before):
        port = bypass.port
        local = f"{LOOPBACK}:{port.published_port or 'PORT'}:{port.target_port}"
        raise InvalidArgument(
            f"{bypass.label} of service '{name}' would bypass the access rules of {bypass.address}, because "
            f"it is published on all addresses. Remove the port, which a hostname doesn't need, or publish "
            f'it on one address, such as "{local}". To let everyone use it, set --web-open-port, the label '
            "io.shoal.web-open-port=true or `x-shoal: {web_open_port: true}`",
            code="port_bypasses_access_rules",
            service=name,
            port=port.published_port or port.target_port,
            address=bypass.address,
        )


def warn_open_ports(snapshot: Snapshot, after: Service, before: Service | None = None) -> Iterator[str]:
    """Yield a warning for each bypass that a rollback or a restore brings back."""
    for bypass in _find_new_bypasses(snapshot, after, before):
        yield explain_bypass(snapshot, after, bypass)


def _find_new_bypasses(snapshot: Snapshot, after: Service, before: Service | None) -> list[Bypass]:
    """A port that would be closed instead of open, or the reverse, counts as new."""

    def index(service: Service | None) -> dict[object, Bypass]:
        if service is None or not get_published_ports(service.spec):
            return {}
        web = service.extensions.web or translate_service(snapshot, service, service.spec.labels)
        bypasses = list_bypasses(snapshot, service, web)
        return {(replace(bypass.port, name=""), bypass.is_whole): bypass for bypass in bypasses}

    found = index(after)
    known = index(before) if found else {}
    return [bypass for key, bypass in found.items() if key not in known]


# -- the upgrade from 2.0.0 ----------------------------------------------------------------------------------
def plan_upgraded_ports(snapshot: Snapshot) -> Sequence[Put]:
    """Turn the answer that `cluster upgrade` left in a cluster label into the services' option."""
    cluster = snapshot.cluster
    if cluster is None or OPEN_PORTS_LABEL not in snapshot.settings or snapshot.feature_level < LEVEL_3_0:
        return ()
    labels = dict(cluster.spec.labels)
    changes = []
    for service in filter(None, map(snapshot.services.get, sorted({*labels.pop(OPEN_PORTS_LABEL).split()}))):
        extensions = replace(service.extensions, web_open_port=True)
        changes.append(Put(object=replace(service, extensions=extensions, history=()), base=service.version))
    unlabeled = replace(cluster, spec=replace(cluster.spec, labels=labels))
    return (*changes, Put(object=unlabeled, base=cluster.version))
