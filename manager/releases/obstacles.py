"""Why a release cannot be rolled back automatically, and is held instead. Pure."""

from collections.abc import Iterator

from msgspec.structs import replace

from manager.access.host_access import find_new_forbidden_access
from manager.data.stateful_volumes import find_data_conflicts
from manager.queries.lifecycle.downgrades import explain_downgrade
from manager.queries.services.references import find_unusable_references
from manager.releases.scope import is_rollback_requested, list_followers, list_other_changes
from manager.store.snapshot import Snapshot
from manager.web.access_rules import explain_lost_access
from shoal_common.api.objects import DeployedService, Service
from shoal_common.api.stacks.deployments import describe_other_changes


def predict_hold(snapshot: Snapshot, service: Service) -> str:
    """Return why a release that has been ready would be held, whatever its reserve shows, or ""."""
    changes = [] if is_rollback_requested(snapshot, service) else list_other_changes(snapshot, service)
    return find_obstacle(snapshot, service) or (describe_other_changes(changes) if changes else "")


def find_obstacle(snapshot: Snapshot, service: Service) -> str:
    """Return why the service and the others of its build may not go back automatically, or ""."""
    group = [service, *list_followers(snapshot, service)]
    targets = {
        member.spec.name: DeployedService(
            spec=member.previous_spec or member.spec,
            extensions=member.previous_extensions or member.extensions,
        )
        for member in group
    }
    blockers = (blocker for member in group for blocker in iter_rollback_blockers(snapshot, member))
    return ", ".join(blockers) or explain_lost_access(snapshot, targets)


def iter_rollback_blockers(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield the reasons why the service cannot roll back to its previous spec.

    A referenced object may be missing or owned by another service, or cluster policy may now forbid the spec.
    A change of `stateful` must not hide data, and a database must not be downgraded.
    """
    if service.previous_spec is None:
        return
    if downgrade := explain_downgrade(snapshot, service, service.previous_spec):
        yield downgrade
    yield from find_unusable_references(snapshot, service.id, service.previous_spec)
    extensions = service.previous_extensions or service.extensions
    forbidden = find_new_forbidden_access(snapshot, service, service.previous_spec, extensions)
    if forbidden:
        yield f"swarm policy forbids {', '.join(access.description for access in forbidden)}"
    previous = replace(service, spec=service.previous_spec, extensions=extensions)
    yield from (conflict.reason for conflict in find_data_conflicts(snapshot, service, previous))
