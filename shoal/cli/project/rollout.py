"""The one way in which a command changes a project's images, secrets, configs or files.

`deploy` prints the plan, asks for its confirmations, and commits it as a revision. `up`, `project run`,
`start`, `restart` and `watch` differ only in the manifest that they render.
"""

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import cache

from shoal.cli.confirmations import ALL_PROMPTS, check_plan, confirm_plan, plan_with_primary_node
from shoal.cli.project import failures
from shoal.cli.project.progress import ProjectProgressDisplay
from shoal.cli.project_directory import list_defined_services
from shoal.cli.prompts import ask
from shoal.cli.services.convergence import format_problem, warn_about_problems
from shoal.cli.services.stack_rollout import wait_for_stack
from shoal.cli.services.verdict import wait_for_verdict
from shoal.cli.services.wrapping import print_wrapped, wrap_message
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError, ConvergenceError
from shoal.deploy.apply import apply_deployment, describe_conflict
from shoal.deploy.pending import PendingDeployment, RenderedStack, upload
from shoal.deploy.plan import (
    LOST_VALUES,
    OTHER_SERVICES,
    REPLICA_OUTAGE,
    STALE_VALUES,
    UNREACHABLE_DATA,
    UNUSED_DATA,
    ApplyResult,
)
from shoal.deploy.progress import Progress, Result, Target, WaitOptions
from shoal.deploy.project.change_summary import describe_orphans, find_text_column, format_project_plan
from shoal.deploy.project.files.resolve import Selection, prepare_files
from shoal.deploy.project.files.scan import FileChanged
from shoal.deploy.project.render import UpOptions, render_project
from shoal.deploy.revisions import describe_live, describe_url_check, iter_probation_notes
from shoal.deploy.wait import fetch_deployment, wait_for_deployment
from shoal_common.text.escape import escape_control_chars
from stack_specs.compose.project import Project
lazy from shoal.cli.services.mount_owners import fetch_container_user

INCIDENTAL_PROMPTS = (
    UNREACHABLE_DATA,
    UNUSED_DATA,
    REPLICA_OUTAGE,
    OTHER_SERVICES,
    STALE_VALUES,
    LOST_VALUES,
)
"""The prompts of a command that deploys only on its way to something else."""
_MAX_ATTEMPTS = 3


def deploy(
    session: Session,
    render: Callable[[], RenderedStack],
    *,
    prompts: Collection[str] = ALL_PROMPTS,
    primary_node: str | None = None,
    is_incidental: bool = False,
    is_dry_run: bool = False,
    is_shown: bool = False,
) -> tuple[PendingDeployment, ApplyResult | None]:
    """Plan, show, confirm and commit a project, without waiting. The result is None if nothing was applied.

    `render` reads the local files. It is called again if they, or the deployed ones, change before the
    commit. With `is_incidental`, a plan without changes is not applied, and only its warnings are shown.
    With `is_shown`, the user has just seen the plan.
    """
    stack = ""
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        pending = plan_with_primary_node(session, render(), primary_node)
        plan, files, stack = pending.plan, pending.rendered.files, pending.plan.stack
        if pending.is_outdated:
            continue
        has_changes = plan.has_changes or (not is_incidental and files is not None and files.needs_revision)
        if is_incidental and not has_changes and plan.rejection is None:
            for warning in () if files is None else files.iter_warnings():
                session.warn_once(f"! {warning}")
            upload(session, pending)  # the nodes note which files this checkout has
            return pending, None
        directory = pending.manifest.file.directory.partition(":")[2]
        others = list_defined_services(session, directory) if plan.orphans and directory else ()
        for line in () if is_shown else (*format_project_plan(plan), *describe_orphans(plan, others)):
            session.check_advice(line)
            print_wrapped(session, line, indent=find_text_column(line))
        check_plan(session, plan)
        if is_dry_run:
            return pending, None
        try:
            return pending, _apply(
                session, pending, confirm_plan(session, plan, prompts), has_changes=has_changes
            )
        except FileChanged as error:
            if attempt == _MAX_ATTEMPTS:
                raise
            session.warn(f"{error.problem}, so the plan is made again")
    raise CliError(describe_conflict(session, stack))


def _apply(
    session: Session, pending: PendingDeployment, confirmations: Collection[str], *, has_changes: bool
) -> ApplyResult:
    """Apply the plan if it changes anything or follows a failure. Raises CliError if it is stale."""
    plan = pending.plan
    places_data = plan.placement.volumes or plan.placement.directories
    if has_changes or plan.is_file_changed or plan.follows_failure or places_data:
        try:
            return apply_deployment(session, pending, confirmations, plan.precondition)
        except ApiError as error:
            if error.has_code("plan_stale"):
                raise CliError(describe_conflict(session, plan.stack)) from error
            raise
    upload(session, pending)  # the nodes note which files this checkout has
    return ApplyResult(services={service.name: service.id for service in plan.services})


def deploy_and_wait(
    session: Session,
    project: Project,
    images: Mapping[str, str],
    options: UpOptions,
    *,
    prompts: Collection[str],
    keep_deployed: Callable[[RenderedStack], RenderedStack],
) -> None:
    """Deploy the services that another command needs, and wait for them to start. Protected files stay."""
    selection = Selection(options.policies.only)

    def render() -> RenderedStack:
        files = prepare_files(session, project, selection)
        return keep_deployed(render_project(session, project, images, options, files=files))

    pending, result = deploy(session, render, prompts=prompts, is_incidental=True)
    if result is not None:
        wait_for_rollout(session, pending, result)


def make_file_prompt(session: Session, *, assume_yes: bool, can_ask: bool = True) -> Callable[[str], bool]:
    """Return `Selection.confirm`. Without a terminal, the answer is no, and the command continues."""

    @cache
    def confirm(reason: str) -> bool:
        if assume_yes or not (can_ask and session.is_terminal):
            return assume_yes
        return ask(session, f"{escape_control_chars(reason)}. Change the deployed files?")

    return confirm


def wait_for_rollout(
    session: Session, pending: PendingDeployment, result: ApplyResult, attached: Collection[str] = ()
) -> None:
    """Wait for the services to start and for their dependents to restart.

    Raises ServicesNotRunning if the deployment fails. For `attached`, see `wait_until_running`.
    """
    plan = pending.plan
    keys = {service.name: service.key for service in plan.services}

    def wait(targets: Mapping[str, Target], options: WaitOptions) -> None:
        by_key = {
            keys.get(name, name.removeprefix(f"{plan.stack}_")): target for name, target in targets.items()
        }
        failures.wait_until_running(
            session, plan.stack, by_key, options, attached, is_for_run=pending.manifest.options.is_for_run
        )

    if dependents := [service.key for service in plan.services if service.restarts_after]:
        session.report_progress(f"Restarting {', '.join(dependents)}")
    service_ids = [result.services[name] for name in keys if name in result.services]
    try:
        wait_for_stack(session, pending, result, wait)
    except ConvergenceError as error:
        warn_about_problems(session, (), stack=plan.stack)
        raise failures.ServicesNotRunning(error.message, code=error.code) from error
    _warn_about_denied_writes(session, pending)
    # Report problems such as port conflicts, which would have failed the start in Compose.
    warn_about_problems(session, service_ids, stack=plan.stack)


def print_outcome(session: Session, pending: PendingDeployment, result: ApplyResult) -> None:
    """After a successful wait, say which revision is live, and where."""
    announced = [step.name for step in pending.plan.steps if step.is_held_on_failure]
    _print_live_revision(session, pending.plan.stack, result, announced)


def _print_live_revision(
    session: Session, stack: str, result: ApplyResult, announced_holds: Collection[str] = ()
) -> None:
    with suppress(CliError):  # the outcome is already known, so an error must not replace it
        status = fetch_deployment(session, stack, urls="wait" if result.changed else "quick")
        number = status["Revision"]
        if result.changed and number != result.revision:
            print_wrapped(session, f"Revision {number} has already replaced revision {result.revision}.")
        elif status["State"] == "successful":
            print_wrapped(session, describe_live(status))
            for note in iter_probation_notes(status, announced_holds) if result.changed else ():
                print_wrapped(session, note)
            # These go to stderr, because scripts read the URL from the output.
            for check in status.get("URLChecks", ()):
                text = f"! {format_problem(check)}" if "Cure" in check else describe_url_check(check)
                session.warn(wrap_message(session, text))
        elif status["State"] == "running":
            print_wrapped(session, f"Revision {number} is not fully deployed yet.")


def _warn_about_denied_writes(session: Session, pending: PendingDeployment) -> None:
    """The plan lacks this warning if a node has only now pulled the image that names the user."""
    if (files := pending.rendered.files) is not None and (keys := files.list_unknown_writers()):
        users = {key: fetch_container_user(session.client, f"{pending.plan.stack}_{key}") for key in keys}
        for warning in files.describe_denied_writes(users):
            session.warn_once(f"! {warning}")


def follow_revision(session: Session, project: str, revision: int) -> None:
    """Show the progress and the outcome of a revision that a sync has committed. Raises ConvergenceError."""
    display = ProjectProgressDisplay(session, project)

    def show(status: Json) -> None:
        rows = map(Progress.from_json, status["Services"] if status["Revision"] == revision else ())
        is_done = status["State"] == "successful"
        display.show({row.name.removeprefix(f"{project}_"): Result(row, is_done=is_done) for row in rows})

    status = wait_for_deployment(session, project, revision, until_promotion=True, on_status=show)
    wait_for_verdict(session, project, revision)
    services = {row["Name"]: row["ID"] for row in status["Services"]}
    warn_about_problems(session, [*services.values()], stack=project)
    _print_live_revision(session, project, ApplyResult(changed=True, revision=revision, services=services))
