"""GitOps commands: `stack deploy --git`, `stack sync`, `stack pause` and `stack unpause`.

The cluster polls the repository and deploys each new commit, so CI needs no access to the cluster. These
commands only configure the sync and report its result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.prompts import confirm_destructive_action
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError, ConvergenceError
from shoal.client.flags.parser import DURATION, LIST, SWITCH, TEXT, Flag, Flags, ParsedArguments
from shoal.client.util.known_hosts import read_host_keys
from shoal.client.waiting import Waiter
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.suggestion import Suggestion

FLAG_GROUP = "GitOps options"
GIT = Flag("git", TEXT, "Git source to deploy and keep in sync (URL#BRANCH:FILE)", group=FLAG_GROUP)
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
    Flag("env", LIST, "Stack file variables (KEY=VALUE)", group=FLAG_GROUP),
)
_KEPT_OPTIONS = {
    "Every": ("every",),
    "Credential": ("git-credential",),
    "AgeKey": ("age-key",),
    "Webhook": ("webhook",),
    "Prune": ("prune", "remove-orphans"),
    "RegistryAuth": ("with-registry-auth",),
}
"""The settings that an existing sync keeps unless one of their flags is given."""


def enable_gitops(session: Session, stack: str, flags: Flags, *, is_project: bool = False) -> None:
    """Configure a stack to sync from a Git repository, and wait for the first deploy.

    Later syncs can't read the client's environment, so variables must be passed with --env and are stored.
    `is_project` marks the file as a Compose project. Raises CliError if the commit is not deployed.
    """
    # Imported lazily, because `up` imports this module just for its flags.
    from shoal_common.api.stacks.gitops import DEFAULT_POLL_INTERVAL, is_ssh_url, parse_git_location  # noqa: PLC0415 - slow import

    for name in ("compose-file", "resolve-image"):
        if name in flags:
            raise CliError(f"cannot use --{name} with --git: the stack file is read from the repository")
    if not flags.value(ROLLBACK_FLAG.name, default=True):
        raise CliError(
            "cannot use --rollback-on-failure=false with --git: a failed commit is always rolled back"
        )
    try:
        source = parse_git_location(flags.text("git"))
    except ValueError as error:
        raise CliError(f"invalid argument for --git: {error}") from error
    body = {
        "URL": source.url,
        "Ref": source.ref,
        "Path": source.path,
        "Every": flags.value("every", DEFAULT_POLL_INTERVAL),
        "Credential": flags.text("git-credential"),
        "AgeKey": flags.text("age-key"),
        "Webhook": flags.text("webhook"),
        # The managers can't prompt for SSH host key verification, so send the keys that this user trusts.
        "HostKeys": read_host_keys(source.url) if is_ssh_url(source.url) else "",
        "Variables": _parse_variables(session.env, flags.get_list("env")),
        "Prune": flags.is_enabled("prune") or flags.is_enabled("remove-orphans"),
        "RegistryAuth": is_project or flags.is_enabled("with-registry-auth"),
        "IsProject": is_project,
        "Keep": [
            field
            for field, names in _KEPT_OPTIONS.items()
            if not flags.has_any(*names) and not (is_project and field == "RegistryAuth")
        ],
    }
    if body["Credential"] and source.url.startswith("http://"):
        session.warn("The repository URL uses http://, so the token is sent unencrypted")
    if flags.is_enabled("dry-run"):
        _show_preview(session, stack, body)
        return
    # The first sync validates the URL, the credentials and the file.
    revision = _sync_and_wait(session, stack, lambda: _save_settings(session, stack, body))
    # As without --git, `up` always waits for the rollout, and `stack deploy` only on request.
    if is_project or not flags.value("detach", default=True):
        _wait_for_rollout(session, stack, revision)


def _show_preview(session: Session, stack: str, repository: Json) -> None:
    """Print the changes that the latest commit would make. Raises CliError if it cannot be deployed."""
    response = session.client.post(f"/shoal/stacks/{stack}/repository/preview", {"Repository": repository})
    for warning in response.get("Warnings") or ():
        session.warn(warning)
    for line in response.get("Lines") or ():
        session.print_line(line)
    if rejection := response.get("Refusal"):
        raise CliError(f"{stack}: {rejection}")


def _parse_variables(env: Mapping[str, str], entries: list[str]) -> dict[str, str]:
    """Parse --env entries like `run --env`: a bare name takes its value from the client's environment."""
    variables = {}
    for text in entries:
        name, equals, value = text.partition("=")
        if name and not equals and name not in env:
            raise CliError(f'invalid argument "{text}" for --env: the variable is not set. Use KEY=VALUE')
        if not name:
            raise CliError(f'invalid argument "{text}" for --env: expected KEY=VALUE')
        variables[name] = value if equals else env[name]
    return variables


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


def _save_settings(session: Session, stack: str, body: Json) -> None:
    """Store the sync, after asking the user if the running stack would lose settings."""
    path = f"/shoal/stacks/{stack}/repository"
    try:
        session.client.post(path, body)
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


def _wait_for_rollout(session: Session, stack: str, revision: int) -> None:
    """Raise ConvergenceError unless the revision succeeds, after printing the logs of its failed tasks."""
    from shoal.deploy.wait import wait_for_deployment  # noqa: PLC0415 - `stack ls` imports this module

    if not revision:
        return
    try:
        wait_for_deployment(session, stack, revision, until_promotion=True)
    except ConvergenceError:
        from shoal.cli.project.failures import print_logs_of_failed_tasks  # noqa: PLC0415 - slow import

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
