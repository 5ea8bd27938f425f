"""Shows a deployment plan's warnings, and prompts for the confirmations that it requires."""

from collections.abc import Collection

from shoal.cli.prompts import confirm_destructive_action, has_keyboard
from shoal.cli.services.shared_volumes import confirm_volume_sharing
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.util.ci import is_ci_job
from shoal.client.util.files import MAX_LINE_BYTES
from shoal.deploy.apply import describe_ambiguous_data, plan_deployment, report_plan_warnings
from shoal.deploy.data import ANY_SOURCE
from shoal.deploy.pending import PendingDeployment, RenderedStack
from shoal.deploy.plan import (
    DRIFT,
    LOST_VALUES,
    LOST_VARIABLES,
    MEMBER_VALUES,
    OTHER_ENV_FILES,
    OTHER_SERVICES,
    REPLACED_VALUES,
    REPLICA_OUTAGE,
    SHARED_VOLUME,
    STALE_VALUES,
    UNREACHABLE_DATA,
    UNUSED_DATA,
    Plan,
)
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import fill_template

_PROMPTS = {
    UNUSED_DATA: ("Continue without this data?", "use --yes to continue without this data"),
    REPLICA_OUTAGE: ("Scale down anyway?", "use --yes to scale down anyway"),
    OTHER_SERVICES: (
        "Continue?",
        "name those services too, or use --yes to confirm. With `project run`, you can also use --no-deps",
    ),
    DRIFT: ("Continue?", "use --yes to confirm"),
    LOST_VARIABLES: (
        "Continue without these variables?",
        "set these variables in the environment or in .env, or use --yes to deploy without them",
    ),
    LOST_VALUES: (
        "Continue without these values?",
        "store them with `<project env import FILE>`, or use --yes to deploy without them",
    ),
    MEMBER_VALUES: (
        "Deploy these values?",
        "review them with `<project env ls --show-values>`, then use --yes to accept them",
    ),
    OTHER_ENV_FILES: ("Continue?", "use --yes to confirm"),
    STALE_VALUES: (
        "Deploy your older values?",
        "put the current values in the file, or use --yes to deploy the older ones",
    ),
    UNREACHABLE_DATA: (
        "Continue without the existing data?",
        "start the node, or use --yes to continue without the existing data",
    ),
}
"""The question for each confirmation code, and the hint for when there is no terminal."""
ALL_PROMPTS = (SHARED_VOLUME, *_PROMPTS)


def plan_with_primary_node(
    session: Session, rendered: RenderedStack, primary_node: str | None = None
) -> PendingDeployment:
    """Plan a project, asking which copy to use of data that is on several nodes. Raises CliError.

    `primary_node` is the value of --primary-node, or None for a command that has no such flag and does not
    ask.
    """
    choices = {ANY_SOURCE: primary_node} if primary_node else {}
    while True:
        pending = plan_deployment(session, rendered, choices)
        if primary_node is None:
            check_data_location(pending.plan)
        elif session.assume_yes or not session.is_terminal:
            check_data_location(pending.plan, " or --primary-node NODE")
        if (data := pending.plan.placement.ambiguous) is None:
            return pending
        session.out.write(
            escape_control_chars(f"{data.message}. Select the node to use [{'/'.join(data.nodes)}]: ")
        )
        session.out.flush()
        choice = session.stdin.readline(MAX_LINE_BYTES).decode(errors="replace").strip()
        if choice not in data.nodes:
            raise CliError("canceled: no changes were made")
        choices = {**choices, data.source: choice}
        session.close()  # the connection may have timed out during the prompt


def check_data_location(plan: Plan, alternative: str = "") -> None:
    """Raise CliError if the user must choose among several copies of the data."""
    if data := plan.placement.ambiguous:
        raise CliError(describe_ambiguous_data(data) + alternative)


def check_plan(session: Session, plan: Plan) -> None:
    """Print the plan's warnings. Raises CliError if the deployment would be rejected."""
    report_plan_warnings(session, plan)
    if plan.rejection is not None:
        raise CliError(plan.rejection.message)


def confirm_one_off(session: Session, plan: Plan) -> None:
    """Raise CliError unless a one-off command has its data, or a person agrees to run it on empty data."""
    for confirmation in plan.confirmations:
        if confirmation.code == UNREACHABLE_DATA:
            confirm_destructive_action(
                session,
                escape_control_chars(confirmation.message),
                _PROMPTS[UNREACHABLE_DATA][0],
                non_interactive_hint="start the node, or answer the prompt on a terminal, without --yes",
                accepts_yes=False,
            )


def confirm_plan(session: Session, plan: Plan, prompts: Collection[str]) -> list[str]:
    """Return the codes of the plan's confirmations. Raises CliError if the user declines one.

    Prompts for the codes in `prompts`. Running the command implies the others.
    """
    for confirmation in plan.confirmations:
        code = confirmation.code
        if code in (REPLACED_VALUES, OTHER_ENV_FILES) and (
            not has_keyboard(session) or is_ci_job(session.env)
        ):
            continue  # only a person is asked, and some CI services give their jobs a terminal
        if code == REPLACED_VALUES:
            code = STALE_VALUES
        if code not in (*prompts, MEMBER_VALUES):
            continue
        if code == SHARED_VOLUME:
            confirm_volume_sharing(session)
        else:
            question, hint = _PROMPTS[code]
            message = escape_control_chars(confirmation.message)
            # `check_plan` has printed the warning. An error repeats it, because logs may keep only errors.
            if session.is_terminal and confirmation.message in plan.warnings:
                message = "The warning above needs confirmation"
            confirm_destructive_action(session, message, question, non_interactive_hint=fill_template(hint))
    return [confirmation.code for confirmation in plan.confirmations]
