"""Pre-start hooks: commands, such as database migrations, that run before a new service version. Pure.

Hooks run sequentially in a single-task job, named `web.pre-start` for the service `web`. Until the last hook
succeeds, `dependencies.find_blocker` blocks the new version's tasks and the old tasks keep serving.

A hook never runs concurrently with itself, because parallel migrations could corrupt a database:

- Each pass makes at most one transition, conditional on the job's version, so a new leader resumes safely.
- A newer update waits for the running hook to exit. Only a rollback or a move of its volume interrupts it.
- A hook on a down node may still be running, so it is only restarted after that node is removed.

If a hook fails, the update's failure action (pause or rollback) applies before any old task is stopped.
"""

from msgspec.structs import replace

from manager.data.needs import resolve_hook_mounts
from manager.orchestrator.context import ReconcileContext
from manager.orchestrator.decisions import Require, Step, WriteService
from manager.orchestrator.restarts import is_task_final
from manager.orchestrator.updates.update import UpdateJudge
from manager.queries.availability.update_order import is_rolling_back
from manager.queries.lifecycle.dependencies import (
    creation_order,
    find_blocking_dependency,
    get_pre_start_job,
    has_pending_hooks,
    is_held_by_run,
)
from manager.queries.lifecycle.policies import UNSTARTED, is_paused
from manager.queries.services.stopped import is_stopped
from manager.store.templates import NO_EXTENSIONS
from shoal_common.api.images.images import FROM_NODES, FROM_NODES_AUTO
from shoal_common.api.objects import JobStatus, Service, Task
from shoal_common.api.registry_logins import format_logins, get_registry, get_saved_login
from shoal_common.api.services.extensions import Extensions, options_by_field
from shoal_common.api.services.hooks import Hook, HookRun, pre_start_job_name
from shoal_common.api.services.service_options import Inheritor, iter_uninherited_options
from shoal_common.api.specs import (
    EndpointSpec,
    HealthConfig,
    ReplicatedJobMode,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
)
from shoal_common.api.states import TaskState
from shoal_common.api.update_codes import UpdateCode, UpdateFailure

_HOOK_RESTART_POLICY = RestartPolicy(condition=UNSTARTED, max_attempts=5)
"""Retry a hook on another node if it could not start, but never after it ran and failed."""
_RUN_ONCE_MODE = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
_DISABLED_HEALTHCHECK = HealthConfig(test=("NONE",))
NOT_INHERITED = tuple(options_by_field(iter_uninherited_options(Inheritor.HOOK)))
"""`Extensions` fields that hooks do not inherit from their service. All other fields are inherited."""


def plan(service: Service, context: ReconcileContext, judge: UpdateJudge) -> Step:
    """Start the service's next pre-start hook, or fail the update if a hook failed."""
    if is_rolling_back(service):
        return _cancel_hook(service, context)
    if not service.extensions.pre_start or is_stopped(service.spec):
        return []
    if is_held_by_run(context.snapshot, service):
        return []
    if is_paused(service) or not has_pending_hooks(context.snapshot, service):
        return []
    # Dependencies come first: a migration needs its database.
    if find_blocking_dependency(context.snapshot, service) is not None:
        return []
    job = get_pre_start_job(context.snapshot, service)
    if job is None:
        return _start_hook(service, Service(id=context.generate_id()), 1)
    return _advance_hooks(service, job, context, judge)


def _advance_hooks(service: Service, job: Service, context: ReconcileContext, judge: UpdateJudge) -> Step:
    """Start the next hook once the current one has exited."""
    run = job.hook_run
    if run is None or _may_be_running(job, context):
        return []
    hooks = service.extensions.pre_start
    # The service was updated while the hook was running.
    if run.version != service.template_version or run.hooks != hooks:
        return _start_hook(service, job, 1)

    task = _get_latest_task(job, context)
    if task is None or not is_task_final(task, context):
        return []  # not scheduled yet
    if task.state is not TaskState.COMPLETE and not run.has_given_up:
        failure = UpdateFailure(UpdateCode.PRE_START_FAILED, task.id)
        failed = judge.fail_update(service, failure, _format_failure(job, run, task))
        return [WriteService(replace(job, hook_run=replace(run, has_given_up=True))), WriteService(failed)]
    if task.state is not TaskState.COMPLETE:
        return _start_hook(service, job, run.number)  # retry, because the user resumed the update
    return (
        _start_hook(service, job, run.number + 1)
        if run.number < len(hooks)
        else _complete_hooks(job, run, context)
    )


# -- hook status ---------------------------------------------------------------------------------------------
def _may_be_running(job: Service, context: ReconcileContext) -> bool:
    """Return True if the job has an assigned, non-terminal task, even on a down node."""
    tasks = context.snapshot.tasks_of(job.id).values()
    return any(task.state >= TaskState.ASSIGNED and not task.state.is_terminal for task in tasks)


def _get_latest_task(job: Service, context: ReconcileContext) -> Task | None:
    """Return the most recent task of the current hook."""
    tasks = context.snapshot.tasks_of(job.id).values()
    return max(
        (task for task in tasks if task.job_iteration == job.job_iteration), key=creation_order, default=None
    )


def _format_failure(job: Service, run: HookRun, task: Task) -> str:
    """Format the reason for the update failure.

    The task ID must come last, as in Docker's messages, because clients parse it.
    """
    return (
        f"because {job.spec.name} failed in step {run.number} of {len(run.hooks)}: {task.status.err}; see "
        f"the logs of task {task.id}"
    )


# -- job transitions -----------------------------------------------------------------------------------------
def _start_hook(service: Service, job: Service, number: int) -> Step:
    """Start hook `number` (1-based), conditional on the service being unchanged."""
    hooks = service.extensions.pre_start
    run = HookRun(
        service_id=service.id,
        version=service.template_version,
        hooks=hooks,
        number=number,
        completed_versions=() if job.hook_run is None else job.hook_run.completed_versions,
    )
    hook, extensions = hooks[number - 1], _inherit_extensions(service.extensions)
    image = hook.image or service.spec.task_template.container.image
    # A digest refers to a registry. For a tag, the node tries the registry if no node has the image.
    if "@" in hook.image and extensions.image_from in (FROM_NODES, FROM_NODES_AUTO):
        extensions = replace(extensions, image_from="")
    job = replace(
        job,
        spec=_build_hook_spec(service, hook),
        extensions=extensions,
        registry_auth=format_logins({get_registry(image): get_saved_login(service, image)}, image),
        confined=service.confined,
        # Incrementing the iteration reruns the job.
        job_status=JobStatus(job_iteration=job.job_iteration + 1),
        hook_run=run,
    )
    return [Require(service), WriteService(job)]


def _complete_hooks(job: Service, run: HookRun, context: ReconcileContext) -> Step:
    """Record that all hooks succeeded for this version.

    Also drops the job's network, secret and config references, so that those objects can be removed.
    """
    stored_versions = context.snapshot.template_versions.get(run.service_id) or ()
    completed_versions = (
        *(version for version in run.completed_versions if version in stored_versions),
        run.version,
    )
    run = replace(run, completed_versions=completed_versions)
    return [WriteService(replace(job, spec=_build_idle_spec(job), hook_run=run))]


def _cancel_hook(service: Service, context: ReconcileContext) -> Step:
    """Stop any running hook because the service is rolling back.

    Also drops the job's references to the new version's resources, even if the hook already failed.
    """
    job = get_pre_start_job(context.snapshot, service)
    if (
        job is None
        or job.hook_run is None
        or not job.hook_run.number
        or job.hook_run.version in job.hook_run.completed_versions
    ):
        return []
    status = JobStatus(job_iteration=job.job_iteration + 1)
    run = replace(job.hook_run, version=0, number=0)
    return [WriteService(replace(job, spec=_build_idle_spec(job), job_status=status, hook_run=run))]


def _build_idle_spec(job: Service) -> ServiceSpec:
    """Return a job spec with no tasks and no references."""
    idle_mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=0, total_completions=0))
    return ServiceSpec(name=job.spec.name, mode=idle_mode)


def _build_hook_spec(service: Service, hook: Hook) -> ServiceSpec:
    """Derive a hook's job spec from the service spec, with the hook's command and no published ports."""
    template = service.spec.task_template
    container = template.container
    container = replace(
        container,
        image=hook.image or container.image,
        command=hook.command,
        args=hook.args,
        user=hook.user or container.user,
        dir=hook.dir or container.dir,
        env=(*container.env, *hook.env),
        mounts=resolve_hook_mounts(service),
        # The image's health check targets the service's process, not the hook.
        healthcheck=_DISABLED_HEALTHCHECK,
    )
    template = replace(template, container_spec=container, restart_policy=_HOOK_RESTART_POLICY)
    return ServiceSpec(
        name=pre_start_job_name(service.spec.name),
        task_template=template,
        mode=_RUN_ONCE_MODE,
        networks=service.spec.networks,
        # Hooks receive no traffic, so they need no VIP.
        endpoint_spec=EndpointSpec(mode="dnsrr"),
    )


def _inherit_extensions(options: Extensions) -> Extensions:
    """Return the service's options with the `NOT_INHERITED` fields reset to their defaults."""
    return replace(options, **{name: getattr(NO_EXTENSIONS, name) for name in NOT_INHERITED})
