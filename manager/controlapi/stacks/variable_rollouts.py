"""`project env apply`: the deploy that gives a project's services their waiting values. Pure.

It starts from the services as they run, and changes only environment variables, secrets and configs. It
builds nothing, runs no job or hook, and starts nothing that is stopped. If one value needs more than that, it
changes nothing.
"""

from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from manager.access.teams.admission import authorize_changes
from manager.access.teams.variables import explain_restriction, get_environment, iter_member_scopes
from manager.controlapi.admission import Admission
from manager.controlapi.stacks.revisions import Author, find_live_revision, list_stack_services
from manager.controlapi.stacks.stacks import Admit, deploy_stack
from manager.controlapi.stacks.variable_states import (
    ServiceValues,
    Update,
    find_uses,
    iter_working_tasks,
    list_rolled_back_keys,
    list_updates,
)
from manager.queries.lifecycle.dependencies import count_completions
from manager.queries.lifecycle.drift import is_same_release
from manager.queries.services.rollback_decisions import get_hold
from manager.queries.services.secret_versions import get_hot_reload_option
from manager.queries.services.stopped import is_stopped
from manager.queries.stacks.revisions import require_revision, unpack_content
from manager.queries.stacks.stack_compression import decompress_services
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Expect, Put
from shoal_common.api.commands import (
    ApplyVariables,
    Command,
    DeployCommand,
    DeployStack,
    Renewal,
    UpdateConfigObject,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.errors import Conflict, FailedPrecondition, ShoalError
from shoal_common.api.objects import Config, Secret, Service, Template
from shoal_common.api.specs import ReplicatedMode, ServiceSpec, StackSpec
from shoal_common.api.stacks.deployments import DeploymentOptions
from shoal_common.api.stacks.variables import Environment, ServiceChange, describe_unreviewed
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.humanize import format_names
from shoal_common.text.suggestion import Suggestion

_MAX_NAMES = 20


def describe_update(update: Update) -> ServiceChange:
    service = update.service
    is_idle = service.job_status is not None or _has_no_replicas(service.spec)
    is_reloaded = get_hot_reload_option(service) and not update.get_contents("env")
    return ServiceChange(
        service=service.spec.name, keys=tuple(sorted(update.keys)), restarts=not (is_idle or is_reloaded)
    )


def suggest_deployment(snapshot: Snapshot, stack: str) -> Suggestion:
    """Return the command that deploys a project from its files."""
    is_synced = stack in snapshot.stacks and snapshot.stacks[stack].gitops is not None
    return Suggestion("stack sync", stack) if is_synced else Suggestion("up -d", project=stack)


def find_held_service(snapshot: Snapshot, stack: str) -> Service | None:
    """Return a service whose failed release a deployment from the unchanged files would try again."""
    return next(filter(get_hold, list_stack_services(snapshot, stack)), None)


def find_obstacle(snapshot: Snapshot, stack: str, updates: Sequence[Update]) -> str:
    """Return why the waiting values need a deployment from the files, or an empty string."""
    if stack not in snapshot.stacks or not snapshot.stacks[stack].spec.is_project:
        return "it is not deployed as a Compose project"
    if updates and not snapshot.stacks[stack].spec.stored_uses:
        return "its last deployment did not record where the values are used"
    stored = get_environment(snapshot, stack)
    return next((reason for update in updates for reason in _iter_obstacles(snapshot, stored, update)), "")


def _iter_obstacles(snapshot: Snapshot, stored: Environment, update: Update) -> Iterator[str]:
    service, name = update.service, update.service.spec.name
    for gap in (gap for gap in update.gaps if gap.content is None):
        if missing := sorted(key for key in gap.keys if not stored.values.get(key)):
            yield f"only the Compose files tell what {name} gets without a value for {_list(missing)}"
        if built := sorted(gap.keys.intersection(update.values.uses.build)):
            yield f"the image of {name} is built with {_list(built)}"
        yield f"{name} uses {_list(sorted(gap.keys))} in more than its variables, secrets and configs"
    tasks, has_variables = [*iter_working_tasks(snapshot, service)], bool(update.get_contents("env"))
    if service.job_status is not None:
        completions, total = count_completions(snapshot, service)
        is_skippable = service.spec.mode.replicated_job is not None and completions >= total
        if has_variables and service.extensions.schedule is None and not is_skippable:
            yield f"job {name} would run again"
    elif not _has_no_replicas(service.spec):
        if has_variables and service.extensions.pre_start:
            yield f"the pre-start hooks of {name} would run again"
        ended = () if tasks else snapshot.tasks_of(service.id).values()
        last = max(ended, key=lambda task: task.created_at, default=None)
        # New values may be the fix for a failure.
        if last is not None and last.state not in (TaskState.FAILED, TaskState.REJECTED):
            yield f"{name} has exited, and would start again"
        names = {use.name for use in update.values.settings if use.kind == "env"}
        release = _without_variables(snapshot.templates[service.id, service.template_version], names)
        if not all(
            is_same_release(_without_variables(snapshot.template_of(t), names), release) for t in tasks
        ):
            yield (
                f"the failed release of {name} is held, and would continue"
                if get_hold(service)
                else f"{name} has an unfinished update, which would continue. Let it finish, or roll it back"
            )


def _list(keys: Sequence[str]) -> str:
    return format_names(keys, _MAX_NAMES)


def _has_no_replicas(spec: ServiceSpec) -> bool:
    return is_stopped(spec) or spec.mode.replicated == ReplicatedMode(replicas=0)


def _without_variables(template: Template, names: set[str]) -> Template:
    container = template.spec.container
    env = tuple(entry for entry in container.env if entry.partition("=")[0] not in names)
    return replace(template, spec=replace(template.spec, container_spec=replace(container, env=env)))


def apply_variables(snapshot: Snapshot, command: ApplyVariables, admit: Admit, author: Author) -> Admission:
    """Raises FailedPrecondition if the values need a deployment from the files."""
    stack, stored = command.name, get_environment(snapshot, command.name)
    if command.change_id not in ("", stored.change_id):
        raise Conflict(
            f"the stored variables of {stack} changed after the preview. No changes were made. Try again",
            code="variables_changed",
        )
    updates = list_updates(snapshot, stack)
    if reason := find_obstacle(snapshot, stack, updates):
        raise _needs_deployment(snapshot, stack, reason)
    if not updates:
        return Admission(id=stack)
    by_id = {update.service.id: update for update in updates}

    def admit_part(state: Snapshot, part: Command) -> Admission:
        if not isinstance(part, UpdateService):
            return admit(state, part)
        update = by_id[part.id]
        admission = admit(_keep_rollbacks(state, update), part)
        return replace(admission, changes=tuple(_keep_release(item, update) for item in admission.changes))

    admission = deploy_stack(snapshot, _build_deploy(snapshot, command, updates, author), admit_part, author)
    keys = set[str]().union(*(update.keys for update in updates))
    unreviewed = {key: user for key, user in stored.unreviewed.items() if key in keys}
    if unreviewed and not author.team_member and not _could_members_apply(snapshot, stack, admission):
        reason = f"{describe_unreviewed(unreviewed)}, which an administrator must confirm"
        raise _needs_deployment(snapshot, stack, reason)
    warnings = [*admission.warnings]
    if repeated := list_rolled_back_keys(snapshot, stored, keys):
        warnings.append(f"an earlier deployment of the same value of {_list(repeated)} was rolled back")
    unchanged = Expect(kind=Kind.ENVIRONMENT, id=stack, base=stored.version)
    return replace(admission, changes=(unchanged, *admission.changes), warnings=tuple(warnings))


def _needs_deployment(snapshot: Snapshot, stack: str, reason: str) -> FailedPrecondition:
    advice = f"To deploy the project with them, run `{suggest_deployment(snapshot, stack)}`"
    if find_held_service(snapshot, stack):
        advice = f"End the hold first. For the ways out, run `{Suggestion('status')}`"
    return FailedPrecondition(
        f"cannot apply the stored values of {stack}: {reason}. No changes were made. {advice}",
        code="deployment_required",
        reason=reason,
        stack=stack,
    )


def _could_members_apply(snapshot: Snapshot, stack: str, admission: Admission) -> bool:
    try:
        for scope in iter_member_scopes(snapshot, stack):
            authorize_changes(snapshot, scope, admission.changes)
    except ShoalError:
        return False
    return not explain_restriction(snapshot, stack)


def _keep_rollbacks(state: Snapshot, update: Update) -> Snapshot:
    """Other deploys give a service the latest data of all its files, even if it was rolled back from some."""
    service = update.service
    renewed = {file.id for file, _ in _iter_files(state, update)}
    skipped = {key: number for key, number in service.skipped_data_versions.items() if key not in renewed}
    service = replace(state.services[service.id], skipped_data_versions=skipped)
    return replace(state, services=state.services.set(service.id, service))


def _keep_release(change: Change, update: Update) -> Change:
    """Keep the service's commit, and count a job's new iteration as done."""
    if not (isinstance(change, Put) and isinstance(service := change.object, Service)):
        return change
    if service.job_status is not None and service.job_iteration != update.service.job_iteration:
        service = replace(
            service, job_status=replace(service.job_status, skipped_iteration=service.job_iteration)
        )
    return replace(change, object=replace(service, commit=update.service.commit))


# -- the deploy ----------------------------------------------------------------------------------------------
def _build_deploy(
    snapshot: Snapshot, command: ApplyVariables, updates: Sequence[Update], author: Author
) -> DeployStack:
    stack, revision = snapshot.stacks[command.name], require_revision(snapshot, command.name)
    spec, baseline = stack.spec, decompress_services(stack)
    if (live := find_live_revision(snapshot, stack.id)) not in (0, revision.number):
        # The services have undone the latest deployment, so its file does not describe them.
        revision = require_revision(snapshot, stack.id, live)
        content = unpack_content(revision)
        spec, baseline = (
            replace(content.spec, directory=spec.directory),
            {**(content.baseline or content.services)},
        )
    if stack.gitops is None:  # a sync recognizes its own deployment by the author
        spec = replace(spec, author=author.team_member or command.local_user or author.name)
    files = {file.id: (file, data) for update in updates for file, data in _iter_files(snapshot, update)}
    parts = [_renew(command, file, data) for file, data in files.values()]
    for update in updates:
        service, variables = update.service, update.get_contents("env")
        parts.append(
            UpdateService(
                request_id=f"{command.request_id}/{service.id}",
                id=service.id,
                version=service.version,
                spec=_with_variables(service.spec, variables),
                registry_auth_from="spec",
            )
        )
        if defined := baseline.get(service.spec.name):
            baseline[service.spec.name] = replace(defined, spec=_with_variables(defined.spec, variables))
    return DeployStack(
        request_id=command.request_id,
        spec=_record_values(snapshot, spec, get_environment(snapshot, stack.id)),
        services=baseline,
        parts=tuple(parts),
        deployment=DeploymentOptions(
            source=command.source,
            origin=replace(revision.origin, user=command.local_user),
            rollback_on_failure=command.rollback_on_failure,
            default_failure_actions=revision.options.default_failure_actions,
            progress_deadline=revision.options.progress_deadline,
        ),
    )


def _iter_files(snapshot: Snapshot, update: Update) -> Iterator[tuple[Secret | Config, bytes]]:
    for kind in (Kind.SECRET, Kind.CONFIG):
        for name, data in update.get_contents(kind).items():
            if isinstance(file := snapshot.get_by_name(kind, name), Secret | Config):
                yield file, data


def _renew(command: ApplyVariables, file: Secret | Config, data: bytes) -> DeployCommand:
    request_id = f"{command.request_id}/{file.id}"
    if isinstance(file, Secret):
        secret = replace(file.spec, data=data)
        return UpdateSecret(
            request_id=request_id, id=file.id, version=file.version, spec=secret, renewal=Renewal()
        )
    config = replace(file.spec, data=data)
    return UpdateConfigObject(
        request_id=request_id, id=file.id, version=file.version, spec=config, renewal=Renewal()
    )


def _with_variables(spec: ServiceSpec, variables: Mapping[str, bytes]) -> ServiceSpec:
    """Sort a new variable in, as a deployment does. Otherwise the next one would restart the tasks."""
    container = spec.task_template.container
    entries = {entry.partition("=")[0]: entry for entry in container.env}
    updated = entries | {name: f"{name}={value.decode()}" for name, value in variables.items()}
    env = tuple(updated[name] for name in (updated if len(updated) == len(entries) else sorted(updated)))
    return replace(
        spec, task_template=replace(spec.task_template, container_spec=replace(container, env=env))
    )


def _record_values(snapshot: Snapshot, spec: StackSpec, stored: Environment) -> StackSpec:
    """Return the stack's file as if it had been deployed with the stored values."""
    digests, uses = stored.hash_values(), {}
    for service in list_stack_services(snapshot, stored.id):
        uses[service.spec.name] = ServiceValues(snapshot, stored, find_uses(snapshot, service)).record(
            digests
        )
    shown = {name for name, value in spec.variables.items() if value is not None} & stored.values.keys()
    used = shown.intersection(key for item in uses.values() for key in item.digests)
    variables = {**spec.variables, **{name: stored.values[name].decode() for name in used}}
    # If the files were deployed without stored values, the next deployment must still check for lost ones.
    recorded = digests if spec.stored_digests else {}
    return replace(spec, variables=variables, stored_digests=recorded, stored_uses=uses)
