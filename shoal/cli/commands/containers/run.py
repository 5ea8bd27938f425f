"""`run` and `create`: create a container, pulling its image if necessary.

`run` also starts the container, attaches to it and exits with its exit code. As in a shell, codes 125 to 127
mean that the command did not run.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from shoal.cli.containers import attach
from shoal.cli.containers.attach import EXIT_RUN_FAILED, AttachOptions, exit_code_for_start_error
from shoal.cli.containers.create_request import build_create_request, get_attached_streams
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.connection.docker_config import build_proxy_env, read_config
from shoal.client.errors import ApiError, CliError, SilentExit
from shoal.client.flags.container import CREATE, RUN
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.client.images.pull_push import pull_image
from shoal.client.util.files import read_file
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.images import with_default_tag

PULL_POLICIES = ("always", "missing", "never")


def _create(session: Session, parsed: ParsedArguments) -> None:
    """Create a container and print its ID."""
    session.print_line(create_container(session, parsed)["Id"])


def _run(session: Session, parsed: ParsedArguments) -> None:
    """Create and start a container, and attach to it unless --detach is given.

    An invalid command fails at start, and yields the exit code that a shell would return.
    """
    flags = parsed.flags
    streams = AttachOptions(
        get_attached_streams(flags),
        flags.is_enabled("tty"),
        attach.resolve_detach_keys(flags),
        bool(flags.value("sig-proxy", True)),
    )
    if flags.is_enabled("detach") and flags.get_list("attach"):
        raise CliError("conflicting options: cannot specify both --attach and --detach", code=EXIT_RUN_FAILED)
    attach.check_tty_input(session, streams)
    container = create_container(session, parsed)["Id"]

    def start() -> None:
        try:
            session.client.post(f"/containers/{container}/start")
        except ApiError as error:
            raise CliError(error.message, code=exit_code_for_start_error(error.daemon_message)) from error

    # No streams are attached with --detach.
    if not streams.stream_names:
        start()
        session.print_line(container)
    elif exit_code := attach.attach_and_wait(
        session, container, streams, start=start, auto_remove=flags.is_enabled("rm")
    ):
        raise SilentExit(exit_code)


# -- container creation --------------------------------------------------------------------------------------
def create_container(session: Session, parsed: ParsedArguments) -> Json:
    """Create the container, pulling its image if necessary.

    All errors exit with code 125, so that scripts can distinguish them from the command's own failures.
    """
    flags, (image, *args) = parsed.flags, parsed.args
    pull_policy = flags.text("pull", "missing")
    if pull_policy not in PULL_POLICIES:
        raise CliError(
            f"invalid pull option: '{pull_policy}': must be one of {', '.join(PULL_POLICIES)}",
            code=EXIT_RUN_FAILED,
        )
    try:
        request = build_create_request(flags, image, args, read=read_file, env=session.env)
        # Explicit variables override the proxy settings in config.json.
        names = {variable.partition("=")[0] for variable in request.get("Env", ())}
        if proxy_variables := build_proxy_env(
            read_config(session.config_dir), session.endpoint.address, names
        ):
            request["Env"] = [
                *request.get("Env", ()),
                *(f"{name}={value}" for name, value in proxy_variables.items()),
            ]
        with _open_cidfile(flags.text("cidfile")) as write_id:
            container = _pull_and_create(session, flags, image, request, pull_policy)
            write_id(container["Id"])
    except CliError as error:
        raise CliError(error.message, code=EXIT_RUN_FAILED) from error
    session.report_warnings(container)
    return container


@contextmanager
def _open_cidfile(name: str) -> Iterator[Callable[[str], object]]:
    """Create the --cidfile and yield a function that writes the container ID to it.

    The file is removed if no container is created. An existing file is rejected up front, because it may hold
    the ID of a running container.
    """
    if not name:
        yield lambda _: None
        return
    path = Path(name)
    try:
        path.touch(exist_ok=False)
    except FileExistsError:
        raise CliError(
            f"container ID file {name} already exists, and its container may still be running. Remove the "
            "file or choose a different path"
        ) from None
    except OSError as error:
        raise CliError(f"cannot write the container ID to {name}: {error.strerror}") from error
    try:
        yield path.write_text
    finally:
        if not path.stat().st_size:
            path.unlink()


def _pull_and_create(session: Session, flags: Flags, image: str, request: Json, pull_policy: str) -> Json:
    """Create the container. If the image is missing, pull it and retry.

    Trying to create first saves a request in the common case where the image is present.
    """
    platform = flags.text("platform")
    query = {name: value for name, value in (("name", flags.text("name")), ("platform", platform)) if value}
    progress_stream = None if flags.is_enabled("quiet") else session.err
    if pull_policy == "always":
        pull_image(session, image, progress_stream, platform=platform)
    try:
        return session.client.post("/containers/create", request, query)
    except ApiError as error:
        # A 404 can also refer to another object, such as a --volumes-from container.
        if error.status != 404 or pull_policy != "missing" or not error.has_code("not_found", kind="image"):
            raise
    if progress_stream is not None:
        session.warn(escape_control_chars(f"Unable to find image '{with_default_tag(image)}' locally"))
    pull_image(session, image, progress_stream, platform=platform)
    return session.client.post("/containers/create", request, query)


run = Command(
    "run",
    _run,
    help="Run a new container from an image",
    arguments="IMAGE [COMMAND] [ARG...]",
    flags=RUN,
    interspersed=False,
    complete="image",
    names=Names("image", "advise", "project run", limit=1, pulls=True),
)
create = Command(
    "create",
    _create,
    help="Create a container without starting it",
    arguments="IMAGE [COMMAND] [ARG...]",
    flags=CREATE,
    interspersed=False,
    complete="image",
    names=Names("image", "advise", "up", limit=1, pulls=True),
)
