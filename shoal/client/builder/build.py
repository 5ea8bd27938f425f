"""Builds an image from a Dockerfile.

Delegates to Docker's buildx plugin if it is installed. Otherwise this module uploads the context to the
engine's build API, and `shoal.client.builder.session` serves BuildKit's requests for credentials, secrets and
SSH agents. See docs/adr/0007-builds-with-buildx.md.
"""

import json
import math
import os
import subprocess
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from io import BytesIO, StringIO
from pathlib import Path
from typing import BinaryIO, TextIO

from shoal.client import plugins
from shoal.client.builder.context import (
    BuildContext,
    find_dockerignore,
    is_remote_context,
    prepare_build_context,
)
from shoal.client.builder.local_docker import builds_locally
from shoal.client.builder.progress import BuildDisplay, display_trace_messages
from shoal.client.connection.client import iter_json_stream
from shoal.client.connection.docker_config import build_proxy_env, read_config
from shoal.client.connection.http import Response
from shoal.client.context import ClientContext
from shoal.client.errors import CliError, SilentExit
from shoal.client.flags import values
from shoal.client.flags.build import (
    BUILDKIT_SESSION_FLAGS,
    BUILDX_FLAGS,
    CLASSIC_ONLY_FLAGS,
    OTHER_FLAGS,
    QUERY_PARAMS,
    find_buildx_only_flag,
    to_buildx_args,
)
from shoal.client.flags.parser import Flags, parse_args
from shoal.client.images import registry_auth
from shoal.client.images.progress import display_progress, notify_if_slow
from shoal.client.util.files import read_text_file
from shoal.client.util.names import short_id
from shoal_common.text.escape import escape_control_chars
lazy from shoal.client.builder.session import serve_session, supports_sessions

BUILD_FLAGS = (*QUERY_PARAMS, *OTHER_FLAGS, *BUILDX_FLAGS)


def build_quietly(session: ClientContext, arguments: Iterable[str]) -> None:
    """Run `build` with these arguments. Output is suppressed, and included in the CliError on failure."""
    flags, (source,) = parse_args(list(arguments), BUILD_FLAGS)
    with explain_oom_kill(session):
        if not should_use_buildx(session, flags, source):
            build_with_api(session, flags.with_value("quiet", True), source, BytesIO(), StringIO())
            return
        result = run_buildx(session, flags.with_value("progress", "plain"), source, capture=True)
        if result.returncode:
            raise CliError(result.stdout.decode("utf-8", "replace").strip())


@contextmanager
def explain_oom_kill(session: ClientContext) -> Iterator[None]:
    """Add the cause to a build's failure if the node ran out of memory. BuildKit reports an exit code."""
    started_at = time.monotonic()
    try:
        yield
    except CliError as error:
        info = {}
        with suppress(CliError):
            info = session.client.get("/info")
        if info.get("SecondsSinceBuildOOMKill", math.inf) > time.monotonic() - started_at:
            raise
        cause = (
            f"node {info['Name']} ran out of memory, so a build step was killed. "
            "Add memory or swap, or build the image on another machine"
        )
        raise CliError(cause if isinstance(error, SilentExit) else f"{error.message}\n{cause}") from error


def find_buildx_only_feature(flags: Flags, source: str) -> str:
    """Return a description of a requested feature that requires buildx, or an empty string."""
    if is_remote_context(source) and (flags.text("file") == "-" or os.path.isabs(flags.text("file"))):
        return "a local Dockerfile for a remote context"
    return find_buildx_only_flag(flags)


def _uses_buildkit(session: ClientContext, flags: Flags) -> bool:
    return flags.has_any(*BUILDKIT_SESSION_FLAGS) or (
        session.env.get("DOCKER_BUILDKIT") != "0" and not flags.has_any(*CLASSIC_ONLY_FLAGS)
    )


def should_use_buildx(session: ClientContext, flags: Flags, source: str) -> bool:
    """Choose the builder, possibly probing the daemon. Raises CliError if buildx is required but missing."""
    plugin_path = plugins.find_plugin(session.config_dir, "buildx")
    if feature := find_buildx_only_feature(flags, source):
        if not plugin_path:
            raise CliError(
                f"{feature} requires Docker's buildx plugin, which is not installed. "
                f"Install {plugins.PLUGIN_PACKAGES['buildx']}"
            )
        return True
    # Older buildx versions ignore the credentials variable, and all versions write to the config directory.
    is_read_only = os.path.exists(session.config_dir) and not os.access(session.config_dir, os.W_OK)
    if not plugin_path or is_read_only or session.env.get(registry_auth.AUTH_CONFIG_ENV):
        return False
    if flags.has_any(*BUILDKIT_SESSION_FLAGS):
        # buildx reports a connection error well, but would hide why a team member is refused.
        with suppress(CliError):
            return not builds_locally(session)
        return True
    return _uses_buildkit(session, flags) and supports_sessions(session.client)


def uses_other_builder(session: ClientContext, arguments: Iterable[str]) -> bool:
    """Return True if the build runs on a buildx builder that may not see the node's images."""
    flags, (source,) = parse_args(list(arguments), BUILD_FLAGS)
    if not find_buildx_only_feature(flags, source):
        return False
    name = flags.text("builder") or session.env.get("BUILDX_BUILDER")
    if not name:
        directory = session.env.get("BUILDX_CONFIG") or os.path.join(session.config_dir, "buildx")
        with suppress(OSError, ValueError):
            name = json.loads(Path(directory, "current").read_bytes()).get("Name")
    return name not in (None, "", "default")


def run_buildx(
    session: ClientContext, flags: Flags, source: str, *, capture: bool
) -> subprocess.CompletedProcess[bytes]:
    dockerfile = os.path.abspath(flags.text("file")) if flags.text("file") else "Dockerfile"
    if os.path.isdir(source) and (path := find_dockerignore(source, dockerfile)):
        read_text_file(str(path))  # buildx would exclude nothing, and say nothing, if the file were UTF-16
    # The node fetches registry tokens: this machine may neither reach nor trust the token server.
    env = {"BUILDKIT_NO_CLIENT_TOKEN": "1", **session.env}
    # As with `docker build`, the image must end up on the node, whatever `buildx use` has selected.
    if not find_buildx_only_feature(flags, source):
        env["BUILDX_BUILDER"] = "default"
    args = ("buildx", "build", *to_buildx_args(flags), source)
    return plugins.run_plugin(session, args, env, capture=capture)


def build_with_api(session: ClientContext, flags: Flags, source: str, stdin: BinaryIO, out: TextIO) -> None:
    """Build through the Engine API, writing progress and the image ID to `out`."""
    context = prepare_build_context(source, flags.text("file"), stdin)
    if context.archive is not None and source != "-" and session.endpoint.address.startswith("ssh://"):
        context = context._replace(archive=_compress(context.archive))
    has_buildkit = _uses_buildkit(session, flags)
    credentials = registry_auth.load_all_credentials(session)
    arguments = _resolve_build_args(flags, session.env)
    # Like Docker, pass the proxy settings from config.json as build arguments.
    arguments |= build_proxy_env(read_config(session.config_dir), session.endpoint.address, arguments)
    parameters = {
        **build_query_parameters(flags, context, arguments),
        "version": "2" if has_buildkit else "1",
    }
    # The classic builder and Podman take the credentials from this header.
    headers = {"X-Registry-Config": registry_auth.encode_auth(credentials)}
    quiet = flags.is_enabled("quiet")
    with ExitStack() as stack:
        if has_buildkit:
            session_context = serve_session(
                session.client,
                credentials,
                session.env,
                secrets=flags.get_list("secret"),
                ssh=flags.get_list("ssh"),
            )
            if session_id := stack.enter_context(session_context):
                parameters["session"] = session_id
            elif flags.has_any(*BUILDKIT_SESSION_FLAGS) and not builds_locally(session):  # /build says why
                raise CliError(
                    "cannot pass secrets or SSH keys to the build: the daemon did not open a BuildKit "
                    "session. Build with Docker Engine"
                )
        with notify_if_slow(session, "Sending build context to the builder"):
            response = session.client.stream(
                "/build", parameters, method="POST", body=context.archive, headers=headers
            )
        with response:
            image = _stream_build_output(response, StringIO() if quiet else out)
    if quiet:
        out.write(f"{escape_control_chars(image)}\n")
    elif has_buildkit and "tag" not in flags:  # for a tagged image, the engine prints the ID
        out.write(f"Successfully built {escape_control_chars(short_id(image))}\n")
    if name := flags.text("iidfile"):
        Path(name).write_text(image)


def _compress(chunks: Iterable[bytes]) -> Iterator[bytes]:
    gzip = zlib.compressobj(level=1, wbits=31)
    yield from map(gzip.compress, chunks)
    yield gzip.flush()


def _stream_build_output(response: Response, out: TextIO) -> str:
    """Stream the build output and return the image ID. A quiet build's output is shown only on failure."""
    display = BuildDisplay(out)
    try:
        results = display_progress(out, display_trace_messages(iter_json_stream(response), display))
    except CliError as error:
        output = out.getvalue() if isinstance(out, StringIO) else ""
        raise CliError(output + error.message) from error
    if display.image_id:
        return display.image_id
    # The classic builder reports the ID in one of its last messages.
    for result in reversed(results):
        if isinstance(result, dict) and "ID" in result:
            return str(result["ID"])
    return ""


def build_query_parameters(
    flags: Flags, context: BuildContext, arguments: Mapping[str, str | None]
) -> dict[str, object]:
    """Return the query parameters for `/build`. Lists are JSON-encoded, unless the API repeats the key."""
    parameters: dict[str, object] = {}
    for flag, parameter in QUERY_PARAMS.items():
        if flag.name in flags:
            parameters[parameter] = flags.value(flag.name)
    parameters |= {
        "t": flags.get_list("tag"),
        "dockerfile": context.dockerfile,
        "remote": context.remote,
        "rm": flags.value("rm", True),
        "buildargs": json.dumps(arguments),
        "labels": json.dumps(values.parse_key_values(flags.get_list("label"))),
        "cachefrom": json.dumps(
            [image for image_list in flags.get_list("cache-from") for image in image_list.split(",")]
        ),
        "extrahosts": flags.get_list("add-host"),
    }
    for flag_name, parameter in (("security-opt", "securityopt"), ("ulimit", "ulimits")):
        if flag_name in flags:
            parameters[parameter] = json.dumps(flags.get_list(flag_name))
    return {name: value for name, value in parameters.items() if value not in ("", [])}


def _resolve_build_args(flags: Flags, env: Mapping[str, str]) -> dict[str, str | None]:
    """Return the build arguments.

    An argument without a value is taken from the environment. If unset there, it is None, which keeps the
    Dockerfile's default.
    """
    arguments = {}
    for argument in flags.get_list("build-arg"):
        name, equals, value = argument.partition("=")
        arguments[name] = value if equals else env.get(name)
    return arguments
