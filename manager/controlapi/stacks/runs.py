"""Makes one revision of the separate commands of a `docker stack deploy`. Pure.

Each command is committed at once, as the client expects, but marks its service. A mark holds the rollout, in
stacks without hooks too, because the last update can add one. When the run ends, one change set removes the
marks and records the revision. It also becomes the services' `state_version`, so that the revision is like
that of an atomic deploy from then on.

Everything is in the store, so a run outlasts an election. A run that begins during another one takes it over.
"""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from manager.controlapi.admission import Admission
from manager.controlapi.stacks.revisions import (
    Author,
    collect_logins,
    find_live_revision,
    list_stack_services,
    prepare_drift,
    record_run,
    retain_registry_auth,
)
from manager.controlapi.stacks.stacks import collect_services
from manager.deployments.outcome import mark_failed
from manager.queries.lifecycle.dependencies import (
    awaits_migration,
    find_blocker,
    get_failed_pre_start_job,
)
from manager.queries.lifecycle.policies import is_paused
from manager.queries.services.builds import get_build
from manager.queries.services.template_equivalence import are_equivalent_templates
from manager.queries.stacks.revisions import is_revisioned
from manager.queries.stacks.stack_compression import compress_services
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.changes import Change, Expect, Put, Remove
from shoal_common.api.commands import CreateService, RemoveService, RenewStackRun, UpdateService
from shoal_common.api.objects import Service, Stack, UpdateStatus
from shoal_common.api.specs import SECOND, STACK_LABEL, StackSpec
from shoal_common.api.stacks.deployments import Deployment, DeploymentState
from shoal_common.api.stacks.runs import LEASE, RunChange, RunRef, StackRun
from shoal_common.api.states import Kind

RunCommand = CreateService | UpdateService | RemoveService
HOOK_OMITTED = "pre_start_omitted"
"""Code of a deployment that left out the service whose hook its build needs."""


def join_run(snapshot: Snapshot, command: RunCommand, admission: Admission, author: Author) -> Admission:
    """Make an admitted command a part of its run, if it has one and is about a service of that stack."""
    if (ref := command.run) is None:
        return admission
    before = snapshot.services.get(command.id)
    puts = (change.object for change in admission.changes if isinstance(change, Put))
    after = next((item for item in puts if isinstance(item, Service) and item.id == command.id), None)
    if not all(
        is_revisioned(service) and service.spec.labels.get(STACK_LABEL) == ref.stack
        for service in filter(None, (before, after))
    ):
        return admission
    stack = _open_run(snapshot, ref, author)
    assert stack.run is not None
    run = replace(
        stack.run,
        has_removed=stack.run.has_removed or after is None,
        omitted=tuple(key for key in stack.run.omitted if key != command.id),
    )
    changes: list[Change] = []
    for change in admission.changes:
        match change:
            case Put(object=Service() as service) if not isinstance(command, RemoveService):
                changes.append(replace(change, object=_mark(snapshot, command, service, run)))
            case Remove(kind=Kind.STACK):
                pass  # the run may go on to create other services
            case _:
                changes.append(change)
    if before is not None and before.extensions.pre_start and not (after and after.extensions.pre_start):
        changes += _hold_waiting_services(snapshot, before, ref.stack)
    # The end of the run must not miss a change. It checks the versions of the services that it has seen.
    stack = replace(stack, run=run)
    if before is None or stack != snapshot.stacks.get(stack.id):
        changes.append(Put(object=stack, base=stack.version))
    else:
        changes.append(Expect(kind=Kind.STACK, id=stack.id, base=stack.version))
    return replace(admission, changes=tuple(changes))


def _hold_waiting_services(snapshot: Snapshot, owner: Service, stack: str) -> Iterator[Put]:
    """Their wait would end with the owner's hooks, which the run may yet give to another service."""
    for service in list_stack_services(snapshot, stack):
        if service.id != owner.id and awaits_migration(snapshot, service):
            mark = replace(service.run_change or RunChange(), is_held=True)
            yield Put(object=replace(service, run_change=mark, history=()), base=service.version)


def _open_run(snapshot: Snapshot, ref: RunRef, author: Author) -> Stack:
    """Return the stack with the run, which begins now unless it is the stack's current one."""
    stack = snapshot.stacks.get(ref.stack) or Stack(id=ref.stack, spec=StackSpec(name=ref.stack))
    if stack.run is not None and stack.run.id == ref.id:
        return stack
    services = list_stack_services(snapshot, ref.stack)
    run = stack.run or StackRun(
        id=ref.id,
        is_first=not services,
        drift=prepare_drift(snapshot, ref.stack),
        was_undone=bool(find_live_revision(snapshot, ref.stack)),
    )
    run = replace(
        run,
        id=ref.id,
        author=author.name,
        team_member=author.team_member,
        administrator=author.administrator,
        omitted=tuple(service.id for service in services if service.extensions.pre_start),
    )
    return replace(stack, run=run, registry_auth={**stack.registry_auth, **collect_logins(services)})


def _mark(
    snapshot: Snapshot, command: CreateService | UpdateService, after: Service, run: StackRun
) -> Service:
    before = snapshot.services.get(after.id)
    if before is None:
        is_held = not run.is_first
    elif is_paused(after) and get_failed_pre_start_job(snapshot, after) is not None:
        # Deploying the same file again retries the hook.
        after, is_held = replace(after, update_status=UpdateStatus(message="update in progress")), True
    elif before.omitted_build and awaits_migration(snapshot, before):
        is_held = True
    elif (before.spec, before.extensions) == (after.spec, after.extensions):
        return after
    else:
        old, new = (build_task_template(item.spec, item.extensions) for item in (before, after))
        is_rerun = after.job_iteration != before.job_iteration
        was_held = before.run_change is not None and before.run_change.is_held
        is_unstarted = was_held or awaits_migration(snapshot, before)
        is_held = is_unstarted or is_rerun or not are_equivalent_templates(old, new)
    config = command.spec.update_config
    is_default = config is None or not config.failure_action
    return replace(after, run_change=RunChange(is_held=is_held, has_default_failure_action=is_default))


# -- the end of a run ----------------------------------------------------------------------------------------
def renew_run(snapshot: Snapshot, command: RenewStackRun) -> Admission:
    """Extend or end the run. One that has already ended, or was taken over, is left alone."""
    stack = snapshot.stacks.get(command.run.stack)
    if stack is None or stack.run is None or stack.run.id != command.run.id:
        return Admission(id=command.run.stack)
    changes = _finish(snapshot, stack) if command.is_finished else [Put(object=stack, base=stack.version)]
    return Admission(id=stack.id, changes=tuple(changes))


def expire_runs(snapshot: Snapshot, now: int, leader_since: int) -> list[Change]:
    """End a run whose node is lost. No node can renew during an election, so a new leader waits again."""
    for stack in snapshot.stacks.values():
        renewed_at = stack.updated_at if leader_since <= stack.updated_at <= now else leader_since
        if stack.run is not None and abs(now - renewed_at) >= LEASE * SECOND:
            return _finish(snapshot, stack)
    return []


def _finish(snapshot: Snapshot, stack: Stack) -> list[Change]:
    run, services = stack.run, list_stack_services(snapshot, stack.id)
    assert run is not None
    changed = [service for service in services if service.run_change is not None]
    history = record_run(snapshot, stack.id, run, changed) if services else []
    released = [*_release(snapshot, run, changed)]
    changes: list[Change] = []
    for service in released:
        version = -1 if history else service.changed_version
        changes.append(
            Put(object=replace(service, changed_version=version, history=()), base=service.version)
        )
    if failure := _explain_omission(snapshot, released):
        history = [_fail_deployment(change, failure) for change in history]
    changes += history
    # The revision also records the other services, so a concurrent update must not escape it.
    changes += [
        Expect(kind=Kind.SERVICE, id=item.id, base=item.version) for item in services if not item.run_change
    ]
    has_records = history or snapshot.revisions_of(stack.id) or stack.spec.text or stack.gitops
    if not has_records or (run.has_removed and not services):
        return [*changes, Remove(kind=Kind.STACK, id=stack.id, base=stack.version)]
    logins = retain_registry_auth(snapshot, snapshot, stack.id, history)
    stack = replace(stack, run=None, registry_auth=logins)
    if not stack.spec.text:  # otherwise, the services are compared with the stored file
        stack = replace(stack, services=compress_services(collect_services(snapshot, stack.id)))
    return [*changes, Put(object=stack, base=stack.version)]


def _release(snapshot: Snapshot, run: StackRun, changed: Sequence[Service]) -> Iterator[Service]:
    """Yield the services without their marks. A killed client may not have sent the build's migration."""
    owners = filter(None, map(snapshot.services.get, run.omitted))
    omitted = {get_build(owner.spec) for owner in owners if owner.run_change is None}
    # A service that the run has created shares the fate of those whose build it has.
    replaced = {
        get_build(service.spec): build
        for service in changed
        if service.previous_spec is not None and (build := get_build(service.previous_spec)) in omitted
        if build != get_build(service.spec)
    }
    for service in changed:
        is_held = service.run_change is not None and service.run_change.is_held
        build = replaced.get(get_build(service.spec), "") if is_held else ""
        yield replace(service, run_change=None, omitted_build=build)


def _explain_omission(snapshot: Snapshot, released: Sequence[Service]) -> str:
    for service in released:
        blocker = find_blocker(snapshot, service) if service.omitted_build else None
        if blocker is not None and blocker.needs_update:
            return f"{service.spec.name}: {blocker.reason}"
    return ""


def _fail_deployment(change: Change, message: str) -> Change:
    match change:
        case Put(object=Deployment(state=DeploymentState.RUNNING) as deployment):
            return replace(change, object=mark_failed(deployment, HOOK_OMITTED, message))
        case _:
            return change
