"""Factory for commands that send one request per name, such as `stop`, `rm` and `pause`.

They differ only in the request and its query parameters, so modules such as commands/container.py define them
declaratively.
"""

from collections.abc import Mapping, Sequence

from shoal.cli.cmdutil.batch import SkipItem, run_for_each_parallel
from shoal.cli.containers.resolve_target import is_running_replica, resolve_container
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Client
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import Flag, ParsedArguments
from shoal_common.text.suggestion import Suggestion


def _reject_task_removal(client: Client, name: str, error: ApiError) -> None:
    """Raise CliError if a container that the engine did not find exists as a task, so it is not missing."""
    if error.has_code("container_on_other_node"):
        raise error
    if is_running_replica(client, name):
        raise CliError(
            f"cannot remove {name}: it is a replica of a service. To end its container, run "
            f"`{Suggestion('kill', name)}`. To remove the replica, scale the service down"
        ) from error


def per_name_command(
    name: str,
    request: str,
    help: str,  # noqa: A002 - matches Command's parameter
    parameters: Mapping[Flag, str] | None = None,
    *,
    arguments: str = "CONTAINER [CONTAINER...]",
    aliases: Sequence[str] = (),
    complete: str = "container",
    names: Names | None = None,
    revokes: bool = False,
) -> Command:
    """Return a command that sends a request such as `POST /containers/{}/stop` for each name.

    `parameters` maps flags to query parameters. A container can also be specified as a task, as in `shoal
    restart web.2`, except for removal, because the swarm would immediately replace the task. With --force,
    removing a missing object is not an error.
    """
    method, _, path = request.partition(" ")

    def act(session: Session, parsed: ParsedArguments) -> None:
        query = {
            parameter: parsed.flags.value(flag.name)
            for flag, parameter in (parameters or {}).items()
            if flag.name in parsed.flags
        }

        ignore_missing = method == "DELETE" and parsed.flags.is_enabled("force")

        def ask(argument: str) -> None:
            # Users copy container names from API output, which has a leading slash.
            name = argument.removeprefix("/")
            # Requests run concurrently, and a connection handles one at a time.
            with session.open_client() as client:
                try:
                    response = client.request(method, path.format(name), query)
                    # Only object responses carry warnings. Image removal, for example, returns a list.
                    if isinstance(response, dict):
                        session.report_warnings(response)
                except ApiError as error:
                    if error.status == 404 and request == "DELETE /containers/{}":
                        _reject_task_removal(client, name, error)
                    if error.status == 404 and ignore_missing:
                        raise SkipItem from error
                    # The name may refer to a task, such as `web.2`. Removal does not accept tasks.
                    may_be_task = error.status == 404 and method == "POST" and path.startswith("/containers/")
                    if not may_be_task:
                        raise
                    container = resolve_container(client, name)
                    if container == name:
                        raise
                    client.request(method, path.format(container), query)

        run_for_each_parallel(session, parsed.args, ask)

    return Command(
        name,
        act,
        help=help,
        arguments=arguments,
        flags=tuple(parameters or ()),
        aliases=aliases,
        complete=complete,
        names=names,
        revokes=revokes,
    )
