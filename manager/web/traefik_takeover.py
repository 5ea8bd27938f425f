"""Keeps Traefik's settings when its service goes, and checks that Shoal can take over. Pure.

The settings are stored in the change set that removes or stops Traefik, so there is no moment at which the
labels apply without them.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from manager.store.apply import apply_change_set
from manager.store.snapshot import Snapshot
from manager.web.open_ports import explain_bypass, list_bypasses
from manager.web.routes import get_traefik_routes, get_traefik_settings, has_traefik_settings, is_running
from shoal_common.api.changes import Change, ChangeSet, Put, Remove
from shoal_common.api.cluster_spec import TRAEFIK_LABELS
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.ingress.traefik import TraefikSettings
from shoal_common.api.objects import Cluster, Service
from shoal_common.api.specs import Labels
from shoal_common.api.states import Kind


def keep_traefik_settings(snapshot: Snapshot, changes: tuple[Change, ...]) -> tuple[Change, ...]:
    """Return the changes, with an update of the cluster object if they remove or stop Traefik."""
    cluster = snapshot.cluster
    if cluster is None or not any(_ends_traefik(snapshot, change) for change in changes):
        return changes
    settings = get_traefik_settings(snapshot)
    for index, change in reversed([*enumerate(changes)]):
        if isinstance(change, Put) and isinstance(change.object, Cluster):
            merged = replace(change, object=replace(change.object, traefik=settings))
            return (*changes[:index], merged, *changes[index + 1 :])
    return (*changes, Put(object=replace(cluster, traefik=settings), base=cluster.version))


def _ends_traefik(snapshot: Snapshot, change: Change) -> bool:
    match change:
        case Remove(kind=Kind.SERVICE, id=service_id) if before := snapshot.services.get(service_id):
            return has_traefik_settings(before)
        case Put(object=Service() as after) if before := snapshot.services.get(after.id):
            is_stopped = is_running(before.spec) and not is_running(after.spec)
            return has_traefik_settings(before) and (is_stopped or not has_traefik_settings(after))
        case _:
            return False


def warn_takeover(snapshot: Snapshot, changes: tuple[Change, ...]) -> Iterator[str]:
    """Yield what visitors lose or gain if these changes make Shoal serve Traefik's hostnames."""
    was_enabled = snapshot.settings.get(TRAEFIK_LABELS) == "true"
    if not any(
        _ends_traefik(snapshot, change) if was_enabled else _enables_labels(change) for change in changes
    ):
        return
    after, _ = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=0, changes=changes))
    routes = {} if get_traefik_routes(snapshot) else get_traefik_routes(after)
    if routes and (settings := get_traefik_settings(after)).unread:
        yield _describe_unread(settings)
    for service_id, translation in routes.items():
        service = after.services[service_id]
        for problem in translation.unsupported:
            yield f"service {service.spec.name}: label {problem}; requests for this router are not served"
        for bypass in list_bypasses(after, service, translation.web):
            yield explain_bypass(after, service, bypass)


def _enables_labels(change: Change) -> bool:
    cluster = change.object if isinstance(change, Put) else None
    return isinstance(cluster, Cluster) and cluster.spec.labels.get(TRAEFIK_LABELS) == "true"


def check_settings_readable(snapshot: Snapshot, labels: Labels) -> None:
    """Raise FailedPrecondition if these settings enable Traefik's labels without all of its settings."""
    if labels.get(TRAEFIK_LABELS) != "true" or snapshot.settings.get(TRAEFIK_LABELS) == "true":
        return
    settings = get_traefik_settings(snapshot)
    if settings.unread:
        raise FailedPrecondition(
            f"{_describe_unread(settings)}. To keep such rules, first give them to Traefik as arguments, or "
            "mount the file from a config",
            code="traefik_settings_unreadable",
            service=settings.service,
        )


def _describe_unread(settings: TraefikSettings) -> str:
    return (
        f"cannot read the settings that {settings.service} may have in {settings.unread}. If they protect an "
        "entry point, or hide services with exposedByDefault=false or constraints, those sites are public "
        "without Traefik"
    )
