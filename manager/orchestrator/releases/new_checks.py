"""Acts on the result of a new readiness check. Pure.

A check that has passed takes effect. One that has failed is rolled back if that is the service's failure
action. Otherwise it keeps running, and the update continues if it passes after all. See
`manager.queries.availability.readiness_checks`.
"""

from msgspec.structs import replace

from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.releases.rollback import fail_update
from manager.orchestrator.updates.update import get_failure_action
from manager.queries.availability import readiness_checks as checks
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.policies import is_paused, is_updating
from manager.queries.services.references import ROLLBACK
from manager.releases.obstacles import find_obstacle
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.update_codes import UpdateFailure


def plan(service: Service, context: ReconcileContext) -> Service | None:
    """Return the modified service, or None."""
    snapshot = context.snapshot
    if passed := checks.finish_trial(snapshot, service) or checks.confirm_check(snapshot, service):
        return passed
    failure = checks.find_trial_failure(snapshot, service)
    if failure is None or (prepared := prepare_rollback(snapshot, service)) is None:
        return None
    task, error = failure
    reason = f"because no task passed the new readiness check: {error.removeprefix('readiness: ')}"
    return fail_update(prepared, UpdateFailure(ProgressCode.CHECK_FAILED, task.id), reason, context)


def prepare_rollback(snapshot: Snapshot, service: Service) -> Service | None:
    """Return the service with the previous spec that a failed trial restores, or None if it restores none."""
    if get_failure_action(service) != ROLLBACK or is_rolling_back(service) or is_paused(service):
        return None
    # The stored target can predate a good release, which must stay and finish first.
    past = checks.find_state_before_trial(service)
    if past is None or is_updating(service) or service.canaries is not None:
        return None
    spec = replace(past.spec, mode=service.spec.mode)
    service = replace(service, previous_spec=spec, previous_extensions=past.extensions)
    return None if find_obstacle(snapshot, service) else service
