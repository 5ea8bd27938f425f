"""Selects where a project is built: on the connected node, or for a team member, on the client's Docker."""

import os
from collections.abc import Mapping
from functools import cached_property

from shoal.client.connection.contexts import DEFAULT_CONTEXT, Context, ContextStore
from shoal.client.connection.docker_config import CUSTOM_HEADERS_ENV, read_config
from shoal.client.connection.endpoint import Endpoint, parse_endpoint
from shoal.client.context import ClientContext
from shoal.client.errors import CliError, DaemonUnavailable
from shoal_common.api.images.uploads import CLIENT_BUILDS_HEADER
from shoal_common.text.architectures import normalize_architecture

DOCKER_SOCKET = "unix:///var/run/docker.sock"


class NoLocalDocker(CliError):
    def __init__(self, reason: str) -> None:
        super().__init__(
            f"team members build images with their own Docker, but {reason}. Install and start Docker Engine "
            "or Docker Desktop (https://docs.docker.com/get-docker/), or set DOCKER_HOST to one that you can "
            "use"
        )


class LocalDocker(ClientContext):
    """A connection to the client's Docker. It never carries the cluster's credentials."""

    def __init__(self, parent: ClientContext, endpoint: Endpoint, *, is_fork: bool = False) -> None:
        env = {
            key: value for key, value in parent.env.items() if key not in ("SHOAL_TOKEN", CUSTOM_HEADERS_ENV)
        }
        super().__init__(host=endpoint.address, tls=endpoint.tls, env=env, config_dir=parent.config_dir)
        self.endpoint, self._parent, self._is_fork = endpoint, parent, is_fork

    def fork(self, env: Mapping[str, str] | None = None) -> ClientContext:
        fork = LocalDocker(self._parent, self.endpoint, is_fork=True)
        fork.env = {**self.env, **(env or {})}
        return fork

    @cached_property
    def node_platform(self) -> str:
        """The platform of the connected node, where an administrator's build would run."""
        info = self._parent.client.get("/info")
        if not info.get("Architecture"):
            raise CliError("cannot build for the manager's platform, because its engine is down. Try again")
        return f"linux/{normalize_architecture(info['Architecture'])}"

    def warn(self, text: str) -> None:
        (super().warn if self._is_fork else self._parent.warn)(text)

    def report_progress(self, text: str) -> None:
        if not self._is_fork:
            self._parent.report_progress(text)


def builds_locally(session: ClientContext) -> bool:
    return CLIENT_BUILDS_HEADER.lower() in session.ping_headers


def connect_builder(session: ClientContext) -> ClientContext:
    """Return the daemon that runs and keeps this user's builds. Raises NoLocalDocker."""
    if session.local_docker is None and builds_locally(session):
        docker = LocalDocker(session, resolve_docker_endpoint(session))
        address = docker.endpoint.address
        try:
            is_team_listener = builds_locally(docker)
        except DaemonUnavailable as error:
            raise NoLocalDocker(f"none is running at {address}") from error
        except CliError as error:
            reason = "permission denied" if isinstance(error.__cause__, PermissionError) else error.message
            raise NoLocalDocker(f"{address} is unusable ({reason})") from error
        if is_team_listener:
            raise NoLocalDocker(f"{address} is a cluster")
        session.local_docker = docker
    return session.local_docker or session


def resolve_docker_endpoint(session: ClientContext) -> Endpoint:
    """Return the daemon that the Docker CLI uses. If that is the cluster, return Docker's default."""
    env = session.env
    name = env.get("DOCKER_CONTEXT") or read_config(session.config_dir).get("currentContext")
    if host := env.get("DOCKER_HOST"):
        certificates = env.get("DOCKER_CERT_PATH") or os.fspath(session.config_dir)
        context = Context("", host, tls_dir=certificates if env.get("DOCKER_TLS_VERIFY") else "")
    elif name and name != DEFAULT_CONTEXT:
        context = ContextStore(session.config_dir).load(name)
    else:
        context = Context("", DOCKER_SOCKET)
    endpoint = parse_endpoint(context.host, tls=context.tls)
    if endpoint.address == session.endpoint.address:
        return parse_endpoint(DOCKER_SOCKET)
    if endpoint.address.startswith("ssh://"):
        raise NoLocalDocker(f"Shoal cannot use Docker over SSH ({endpoint.address})")
    return endpoint
