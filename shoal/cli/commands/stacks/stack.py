"""`shoal stack`: manage groups of related services.

A stack is not a cluster object, but the set of objects that share a namespace label. These commands therefore
also work on stacks deployed with the Docker CLI.
"""

from collections import Counter

from shoal.cli.commands.services.service_list import show_services
from shoal.cli.formatting.render import (
    FORMAT,
    QUIET,
    Listing,
    get_output_format,
    make_format_flag,
    print_listing,
)
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand, Names, Waits
from shoal.cli.session import Session
from shoal.cli.views.task_table import TASK_TABLE_FLAGS, resolve_task_filters, show_tasks
from shoal.client.connection.client import Json, get_or_none
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.util.names import natural_sort_key
from shoal.deploy.stack_name import validate_stack_name
from stack_specs.names import NAMESPACE_LABEL
lazy from shoal.cli.commands.stacks.stack_gitops import describe_sync_problem, summarize_warnings
lazy from shoal.deploy.removal import remove_stack, wait_for_stack_removal

HEADERS = {
    "Name": "NAME",
    "Services": "SERVICES",
    "Commit": "COMMIT",
    "Repository": "REPOSITORY",
    "Problem": "PROBLEM",
}
LISTING = Listing(HEADERS, ("Name", "Services"))
GITOPS_LISTING = LISTING._replace(default_fields=("Name", "Services", "Commit", "Repository", "Problem"))
"""Listing used when any stack syncs from a Git repository."""


# -- ls, ps and services -------------------------------------------------------------------------------------
def _ls(session: Session, parsed: ParsedArguments) -> None:
    """List stacks with their service counts. A GitOps stack may have no services yet."""
    services = session.client.list("/services", {"label": [NAMESPACE_LABEL]})
    names = [(service["Spec"].get("Labels") or {}).get(NAMESPACE_LABEL) for service in services]
    counts = Counter(name for name in names if name)

    repositories = {}
    # Docker daemons don't have this endpoint.
    for stack in get_or_none(session.client, "/shoal/stacks") or ():
        if "Repository" in stack:
            repositories[stack["Name"]] = stack["Repository"]

    rows = []
    for name in sorted({*counts, *repositories}, key=natural_sort_key):
        row = {"Name": name, "Services": str(counts[name])}
        if repositories:  # otherwise match the Docker CLI's output, including JSON
            row |= _build_gitops_columns(repositories.get(name))
        rows.append(row)
    print_listing(session, GITOPS_LISTING if repositories else LISTING, rows, get_output_format(parsed.flags))


def _build_gitops_columns(repository: Json) -> dict[str, str]:
    """Return the Commit, Repository and Problem columns, which are empty for non-GitOps stacks."""
    if repository is None:
        return {"Commit": "", "Repository": "", "Problem": ""}
    source = f"{repository['URL']}#{repository['Ref']}:{repository['Path']}"
    return {
        "Commit": repository["Runs"].get("ID", "")[:7],
        "Repository": source,
        "Problem": describe_sync_problem(repository) or summarize_warnings(repository),
    }


def _ps(session: Session, parsed: ParsedArguments) -> None:
    """List the stack's tasks. They inherit their service's label, so one request is enough."""
    name = validate_stack_name(parsed.args[0])
    query = _add_stack_filter(
        resolve_task_filters(session, group_filters(parsed.flags.get_list("filter"))), name
    )
    tasks = session.client.list("/tasks", query)
    if not tasks:
        raise CliError(f"nothing found in stack: {name}")
    show_tasks(session, tasks, parsed.flags)


def _list_services(session: Session, parsed: ParsedArguments) -> None:
    """List the stack's services. As in the Docker CLI, an unknown stack is a warning, not an error."""
    name = validate_stack_name(parsed.args[0])
    query = _add_stack_filter(group_filters(parsed.flags.get_list("filter")), name)
    services = session.client.list("/services", query, status=True)
    if not services:
        session.warn(f"Nothing found in stack: {name}")
        return
    show_services(session, services, get_output_format(parsed.flags), quiet=parsed.flags.is_enabled("quiet"))


def _add_stack_filter(user_filters: dict[str, list[str]], stack: str) -> dict[str, list[str]]:
    """Return the filters with the stack's namespace label added."""
    return {**user_filters, "label": [*user_filters.get("label", []), f"{NAMESPACE_LABEL}={stack}"]}


# -- rm ------------------------------------------------------------------------------------------------------
def _rm(session: Session, parsed: ParsedArguments) -> None:
    """Remove stacks and wait for their tasks to stop. As in Docker, volumes are preserved."""
    errors = []
    for name in map(validate_stack_name, parsed.args):
        removed = remove_stack(session, name, in_order=not parsed.flags.is_enabled("detach"))
        if removed is None:
            session.warn(f"Nothing found in stack: {name}")
        elif not removed:
            errors.append(f"Failed to remove some resources from stack: {name}")
        elif not parsed.flags.is_enabled("detach"):
            wait_for_stack_removal(session, name)
    if errors:
        raise CliError("\n".join(errors))


# -- command definitions -------------------------------------------------------------------------------------
ls = Command("ls", _ls, help="List stacks", flags=(FORMAT,), aliases=("list",))
ps = Command(
    "ps",
    _ps,
    help="List a stack's tasks",
    arguments="STACK",
    flags=TASK_TABLE_FLAGS,
    complete="stack",
    names=Names("stack", "resolve"),
)
services = Command(
    "services",
    _list_services,
    help="List a stack's services",
    arguments="STACK",
    flags=(
        Flag("filter", FILTER, "Filter services (e.g. name=web)", short="f"),
        make_format_flag("servicesFormat"),
        QUIET,
    ),
    complete="stack",
    names=Names("stack", "resolve"),
)
rm = Command(
    "rm",
    _rm,
    help="Remove one or more stacks",
    arguments="STACK [STACK...]",
    flags=(Flag("detach", SWITCH, "Do not wait for the stack's tasks to stop", short="d"),),
    aliases=("remove", "down"),
    complete="stack",
    waits=Waits.OTHER,
    names=Names("stack", "advise"),
)

group = CommandGroup(
    "stack",
    {
        "config": LazyCommand(
            "shoal.cli.commands.stacks.stack_deploy",
            "config",
            "Show the merged and interpolated stack configuration",
        ),
        "deploy": LazyCommand(
            "shoal.cli.commands.stacks.stack_deploy", "deploy", "Deploy or update a stack", ("up",)
        ),
        "diff": LazyCommand(
            "shoal.cli.commands.stacks.stack_deploy", "diff", "Preview the changes a deployment would make"
        ),
        "history": LazyCommand(
            "shoal.cli.commands.stacks.stack_revisions", "history", "Show the revisions of a stack"
        ),
        "ls": ls,
        "logs": LazyCommand(
            "shoal.cli.commands.services.service_logs",
            "stack_logs",
            "Show the logs of all services in a stack",
        ),
        "pause": LazyCommand(
            "shoal.cli.commands.stacks.stack_gitops", "pause", "Pause GitOps deployments for a stack"
        ),
        "ps": ps,
        "restore": LazyCommand(
            "shoal.cli.commands.projects.project_backup",
            "stack_restore",
            "Restore a stack's volumes from backups",
        ),
        "rm": rm,
        "rollback": LazyCommand(
            "shoal.cli.commands.stacks.stack_revisions", "rollback", "Restore a previous revision of a stack"
        ),
        "services": services,
        "status": LazyCommand(
            "shoal.cli.commands.stacks.stack_revisions",
            "status",
            "Show the progress of a stack's current deployment",
        ),
        "sync": LazyCommand(
            "shoal.cli.commands.stacks.stack_gitops",
            "sync",
            "Sync a stack with its Git repository and deploy the latest commit",
        ),
        "unfollow": LazyCommand(
            "shoal.cli.commands.stacks.stack_gitops",
            "unfollow",
            "Disable GitOps sync for a stack, leaving its services running",
        ),
        "unpause": LazyCommand(
            "shoal.cli.commands.stacks.stack_gitops", "unpause", "Resume GitOps deployments for a stack"
        ),
    },
    help="Manage stacks",
    scope="cluster",
)
