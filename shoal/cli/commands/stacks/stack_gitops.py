"""GitOps commands: `stack deploy --git`, `stack sync`, `stack pause` and `stack unpause`.

The cluster polls the repository and deploys each new commit, so CI needs no access to the cluster. These
commands only configure the sync and report its result.
"""

from collections.abc import Callable
from functools import partial

from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError, ConvergenceError
from shoal.client.flags.parser import DURATION, LIST, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.waiting import Waiter
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion
lazy from shoal.cli.commands.stacks.sync_request import SyncRequest
lazy from shoal.cli.project.failures import print_logs_of_failed_tasks
lazy from shoal.cli.project.rollout import follow_revision
lazy from shoal.cli.services.verdict import wait_for_verdict
lazy from shoal.deploy.apply import load_logins
lazy from shoal.deploy.git.build_logins import collect_build_logins
lazy from shoal.deploy.wait import wait_for_deployment

FLAG_GROUP = "GitOps options"
GIT = Flag("git", TEXT, "Git source to deploy and keep in sync (URL[#BRANCH[:PATH]])", group=FLAG_GROUP)
ROLLBACK_FLAG = Flag(
    "rollback-on-failure",
    SWITCH,
    "Restore the last successful revision if the deployment fails (always on with --git)",
)
GITOPS_FLAGS = (
    GIT,
    Flag(
        "every",
        DURATION,
        "Repository polling interval (s|m|h), or 0s to disable polling",
        default="1m",
        group=FLAG_GROUP,
    ),
    Flag(
        "git-credential",
        TEXT,
        "Secret containing the deploy key or access token",
        group=FLAG_GROUP,
        complete="secret",
    ),
    Flag(
        "age-key",
        TEXT,
        "Secret containing the age identity for decrypting files",
        group=FLAG_GROUP,
        complete="secret",
    ),
    Flag(
        "webhook",
        TEXT,
        "Secret for verifying webhook signatures",
        group=FLAG_GROUP,
        complete="secret",
    ),
    Flag(
        "unrestricted",
        SWITCH,
        "Exempt the sync of a team's stack from the team's restrictions",
        group=FLAG_GROUP,
    ),
    Flag("env", LIST, "Stack file variables (KEY=VALUE)", group=FLAG_GROUP),
    Flag(
        "local-files",
        SWITCH,
        "Store this checkout's uncommitted env and secret files in a secret (default for a new sync)",
        group=FLAG_GROUP,
    ),
)
BUILD_TIMEOUT = Flag(
    "build-timeout", DURATION, "Time limit for the builds of a commit (s|m|h)", default="1h", group=FLAG_GROUP
)


def enable_gitops(
    session: Session,
    stack: str,
    flags: Flags,
    *,
    is_project: bool = False,
    announce: Callable[[str], None] = lambda _: None,
) -> None:
    """Show the plan, configure a stack to sync from a Git repository, and wait for the first deploy.

    For a Compose project, `stack` may be empty, and `announce` receives its name. Raises CliError if the
    commit is not deployed.
    """
    if "resolve-image" in flags:
        raise CliError("cannot use --resolve-image with --git: images are resolved for each commit")
    if not flags.value(ROLLBACK_FLAG.name, default=True):
        raise CliError(
            "cannot use --rollback-on-failure=false with --git: a failed commit is always rolled back"
        )
    request = SyncRequest(session, flags, partial(_fetch_preview, session), is_project=is_project)
    announce(stack := stack or request.select_project_name())
    body = request.build(stack)
    if body["Credential"] and body["URL"].startswith("http://"):
        session.warn("The repository URL uses http://, so the token is sent unencrypted")
    preview: Json = {}
    if is_project or flags.has_any("dry-run", "with-registry-auth", "local-files"):
        body, preview = _preview_with_logins(session, stack, body)
    if flags.is_enabled("dry-run"):
        _show_preview(session, stack, preview)
        return
    if flags.is_enabled("local-files"):
        _confirm_skipped_commit(session, _fetch_stack(session, stack), preview)
    body["Local"]["Logins"] = collect_build_logins(session, preview.get("BaseImages") or ())
    builds = preview.get("Builds") or ()
    for line in (preview.get("Lines") or ())[len(builds) :] if is_project else ():
        session.print_line(escape_control_chars(line))

    def save() -> None:
        _save_settings(session, stack, body, is_checked=preview.get("Losses") == [])
        if builds:
            session.report_progress(escape_control_chars(f"Building {', '.join(builds)} on the cluster"))

    revision = _sync_and_wait(session, stack, save)
    # As without --git, `up` always waits for the rollout, and `stack deploy` only on request.
    if is_project or not flags.value("detach", default=True):
        _wait_for_rollout(session, stack, revision, show_progress=is_project)


def _confirm_skipped_commit(session: Session, stack: Json, preview: Json) -> None:
    """Someone who only changes a password doesn't expect to undo a manual rollback."""
    skipped, revision = stack.get("Repository", {}).get("Refused", {}).get("ID"), stack.get("Deployment", {})
    is_rolled_back = revision.get("RolledBackTo") and not revision.get("RollbackCause")
    if is_rolled_back and skipped and skipped == (preview.get("Commit") or {}).get("ID"):
        warning = f"This also deploys commit {skipped[:7]}, which ends the rollback of {stack['Name']}"
        confirm_destructive_action(session, escape_control_chars(warning), "Deploy that commit?")


def _fetch_preview(session: Session, stack: str, body: Json) -> Json:
    return session.client.post(f"/shoal/stacks/{stack}/repository/preview", {"Repository": body})


def _preview_with_logins(session: Session, stack: str, body: Json) -> tuple[Json, Json]:
    """Return the request with the user's registry logins, and its preview."""
    preview = _fetch_preview(session, stack, body)
    if logins := load_logins(session, preview.get("Registries") or ()):
        offered = {**body, "Logins": logins}
        result = _fetch_preview(session, stack, offered)
        if preview.get("Refusal") or not result.get("Refusal"):
            return offered, result
        # An expired login would replace a manager's working one, and block every commit.
        names = escape_control_chars(", ".join(logins))
        session.warn(f"WARNING: not using your login for {names}, because the sync only works without it")
    return body, preview


def _show_preview(session: Session, stack: str, preview: Json) -> None:
    """Print the changes that the latest commit would make. Raises CliError if it cannot be deployed."""
    for warning in preview.get("Warnings") or ():
        session.warn(escape_control_chars(warning))
    for line in preview.get("Lines") or ():
        session.print_line(escape_control_chars(line))
    if rejection := preview.get("Refusal"):
        raise CliError(f"{stack}: {rejection}")


def _sync_and_wait(session: Session, stack: str, request: Callable[[], object]) -> int:
    """Request a sync and return the resulting revision, or 0 if the cluster records none.

    Raises CliError if the latest commit was not deployed.
    """
    previous = _fetch_stack(session, stack).get("Deployment", {}).get("Revision", 0)
    request()
    ongoing = f"The sync continues in the background. To follow it, run `{Suggestion('stack status', stack)}`"
    with Waiter(session, ongoing) as waiter:
        while (row := waiter.poll(lambda: _fetch_stack(session, stack))).get("Repository", {}).get("Looking"):
            waiter.pause()
    if "Repository" not in row:
        raise CliError(f"stack {stack} was removed during the sync")
    repository, deployment = row["Repository"], row.get("Deployment", {})
    # The commit may have been deployed and rolled back between two polls.
    if (cause := deployment.get("RollbackCause")) and cause["Revision"] > previous:
        _wait_for_rollout(session, stack, cause["Revision"])
    # The repository is unreachable, or its latest commit cannot be deployed.
    if repository["Away"] or repository["Problem"]:
        raise CliError(f"{stack}: {describe_sync_problem(repository)}")
    for warning in repository["Warnings"]:
        session.warn(warning)
    if repository["PausedBy"]:
        session.warn(f"Later commits are not deployed until you run `{Suggestion('stack unpause', stack)}`")
    commit = repository["Runs"]
    session.print_line(f"{stack} is synced to commit {commit['ID'][:7]}: {commit['Subject']}")
    return int(deployment.get("Revision", 0))


def _save_settings(session: Session, stack: str, body: Json, *, is_checked: bool) -> None:
    """Store the sync, after asking the user if the running stack would lose settings."""
    path = f"/shoal/stacks/{stack}/repository"
    try:
        session.client.post(path, body, {"accept-losses": "true"} if is_checked else None)
    except ApiError as error:
        if error.error_code != "confirmation_required":
            raise
        losses = escape_control_chars(error.daemon_message)
        confirm_destructive_action(
            session, losses, "Sync anyway?", non_interactive_hint="use --yes to sync anyway"
        )
        if session.assume_yes:
            session.warn(losses)
        session.client.post(path, body, {"accept-losses": "true"})


def _fetch_stack(session: Session, name: str) -> Json:
    return next((stack for stack in session.client.get("/shoal/stacks") if stack["Name"] == name), {})


def _wait_for_rollout(session: Session, stack: str, revision: int, *, show_progress: bool = False) -> None:
    """Raise ConvergenceError unless the revision succeeds, after printing the logs of its failed tasks."""
    if not revision:
        return
    try:
        if show_progress:
            follow_revision(session, stack, revision)
        else:
            wait_for_deployment(session, stack, revision, until_promotion=True)
            wait_for_verdict(session, stack, revision)
    except ConvergenceError:
        print_logs_of_failed_tasks(session, stack, revision)
        raise


# -- status formatting ---------------------------------------------------------------------------------------
def describe_sync_problem(repository: Json) -> str:
    """Return the reason that a stack is not running the latest commit, or "" if it is."""
    reasons = {
        "cannot fetch the repository: ": repository["Away"],
        f"cannot deploy commit {repository['Refused'].get('ID', '')[:7]}: ": repository["Problem"],
        "paused by ": repository["PausedBy"],
    }
    return "; ".join(f"{prefix}{reason}" for prefix, reason in reasons.items() if reason)


def summarize_warnings(repository: Json) -> str:
    """Return the deployed commit's first warning and a count of the rest, or "" if there are none."""
    warnings = repository.get("Warnings")
    if not warnings:
        return ""
    suffix = ""
    if len(warnings) > 1:
        suffix = f" (and {len(warnings) - 1} more, see `{Suggestion('status')}`)"
    return f"warning: {warnings[0]}{suffix}"


# -- sync, pause, unpause and unfollow -----------------------------------------------------------------------
def _make_action_handler(action: str) -> Callable[[Session, ParsedArguments], None]:
    """Build a command handler that posts to `/shoal/stacks/STACK/ACTION` for each stack."""

    def send(session: Session, parsed: ParsedArguments) -> None:
        for stack in parsed.args:
            session.client.post(f"/shoal/stacks/{stack}/{action}")
            session.print_line(stack)

    return send


def _unfollow(session: Session, parsed: ParsedArguments) -> None:
    """Disable Git sync for stacks, and list the secrets that may now be unused."""
    secrets = {
        row["Name"]: row["Repository"].get("Secrets") or ()
        for row in session.client.get("/shoal/stacks")
        if "Repository" in row
    }
    unused = set[str]()
    for stack in parsed.args:
        session.client.delete(f"/shoal/stacks/{stack}/repository")
        session.print_line(stack)
        unused.update(secrets.pop(stack, ()))
    unused = unused.difference(*secrets.values())
    for secret in session.client.list("/secrets") if unused else ():
        if (name := secret["Spec"]["Name"]) in unused:
            session.warn(
                escape_control_chars(
                    f"Secret {name} was not removed. If it is no longer needed, remove it with "
                    f"`{Suggestion('secret rm', name)}`"
                )
            )


def _sync(session: Session, parsed: ParsedArguments) -> None:
    (stack,) = parsed.args
    request = partial(session.client.post, f"/shoal/stacks/{stack}/sync")
    if parsed.flags.is_enabled("detach"):
        request()
    else:
        _wait_for_rollout(session, stack, _sync_and_wait(session, stack, request))


sync = Command(
    "sync",
    _sync,
    help="Sync a stack with its Git repository and deploy the latest commit",
    arguments="STACK",
    flags=(Flag("detach", SWITCH, "Do not wait for the sync and the deployment to finish", short="d"),),
    complete="stack",
    waits=Waits.SERVICES,
    names=Names("stack", "confirm"),
)
pause = Command(
    "pause",
    _make_action_handler("pause"),
    help="Pause GitOps deployments for a stack",
    arguments="STACK [STACK...]",
    complete="stack",
    names=Names("stack", "confirm"),
)
unpause = Command(
    "unpause",
    _make_action_handler("unpause"),
    help="Resume GitOps deployments for a stack",
    arguments="STACK [STACK...]",
    complete="stack",
    names=Names("stack", "confirm"),
)
unfollow = Command(
    "unfollow",
    _unfollow,
    help="Disable GitOps sync for a stack, leaving its services running",
    arguments="STACK [STACK...]",
    complete="stack",
    names=Names("stack", "advise"),
)
