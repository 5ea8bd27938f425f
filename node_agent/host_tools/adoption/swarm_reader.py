"""Read-only access to the old swarm through a manager's API."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec

from node_agent.host_tools.adoption.journal import PHASE_ERRORS, MigrationState
from node_agent.host_tools.adoption.lan_networks import with_config
from node_agent.host_tools.adoption.old_swarm import Json, OldSwarm
from node_agent.host_tools.http_client import REQUEST_ERRORS, call_api
from shoal_common.api.errors import FailedPrecondition, ShoalError, Unavailable
from worker.engines.docker.states import is_shoal_daemon
from worker.engines.docker.versions import is_podman_response

ENGINE_TIMEOUT = 60.0
"""In seconds. Listing thousands of tasks can return many megabytes."""
TEMP_SERVICE_NAME = "shoal-adopt-secrets"
"""Name of the temporary service and config created by `secrets_data`. A killed run can leave both behind."""
SWARM_SCOPE_FILTER = quote(msgspec.json.encode({"scope": ["swarm"]}))


def read_swarm(address: str, *, now: int) -> OldSwarm:
    """Read the swarm state, except for `secrets_data` and `registry_auths`.

    `address` is the engine address, such as unix:///var/run/docker.sock. `now` is wall-clock time in
    nanoseconds.
    """
    get = partial(request_engine, address)
    version, info = get("/version"), get("/info")
    reason = explain_unreadable_swarm(version, info, address)
    if reason:
        raise FailedPrecondition(reason)

    # Exclude the temporary service and its tasks.
    services, temp_service_ids = [], set()
    for service in get("/services?status=true"):  # engines before API 1.41 ignore the parameter
        if service["Spec"]["Name"] == TEMP_SERVICE_NAME:
            temp_service_ids.add(service["ID"])
        else:
            services.append(service)
    networks = fetch_used_networks(get(f"/networks?filters={SWARM_SCOPE_FILTER}"), services, get)
    if any((network.get("ConfigFrom") or {}).get("Network") for network in networks):
        local_networks = get("/networks")
        networks = [with_config(network, local_networks) for network in networks]
    return OldSwarm(
        taken_at=now,
        info=info,
        swarm=get("/swarm"),
        nodes=get("/nodes"),
        services=services,
        tasks=[task for task in get("/tasks") if task.get("ServiceID") not in temp_service_ids],
        networks=networks,
        secrets=get("/secrets"),
        configs=[config for config in get("/configs") if config["Spec"]["Name"] != TEMP_SERVICE_NAME],
        unlock_key=get("/swarm/unlockkey")["UnlockKey"],
    )


def read_unmigrated_swarm(
    address: str, migration: MigrationState | None, *, now: int, read: Callable[..., OldSwarm] = read_swarm
) -> OldSwarm:
    """Read the swarm, reporting the migration phase if the read fails because a migration has started."""
    try:
        return read(address, now=now)
    except FailedPrecondition as error:
        if migration is None:
            raise
        raise FailedPrecondition(
            PHASE_ERRORS[migration.phase], code="migration_in_progress", phase=migration.phase
        ) from error


def explain_unreadable_swarm(version: Json, info: Json, address: str) -> str:
    """Return why the engine has no readable swarm and how to fix that, or an empty string."""
    if is_shoal_daemon(version):
        return (
            f"{address} is already a Shoal daemon. Specify the socket of the Docker engine to migrate with "
            "--from unix:///PATH"
        )
    if is_podman_response(version):
        return (
            f"{address} is a Podman socket, and Podman has no swarm mode. Specify a Docker engine socket "
            "with --from unix:///PATH"
        )
    swarm: Json = info.get("Swarm") or {}
    state = swarm.get("LocalNodeState") or "inactive"
    if state == "locked":
        return f"the swarm at {address} is locked. Unlock it with `docker swarm unlock`, then try again"
    if state == "inactive":
        return (
            f"the engine at {address} is not part of a swarm. Run the command on a manager of the swarm to "
            "migrate"
        )
    if state != "active":
        error = f": {swarm['Error']}" if swarm.get("Error") else ""
        return (
            f"the swarm node at {address} is not ready ({state}){error}. Wait until `docker info` reports "
            "it as active"
        )
    if not swarm.get("ControlAvailable"):
        text = (
            f"the node at {address} is a worker and cannot read the swarm state. Run the command on a manager"
        )
        managers = [str(manager["Addr"]).rpartition(":")[0] for manager in swarm.get("RemoteManagers") or ()]
        return f"{text}: {', '.join(sorted(managers))}" if managers else text
    return ""


def request_engine(address: str, target: str, *, method: str = "GET", json_body: object = None) -> Any:
    """Send an Engine API request and return the decoded response.

    Raises Unavailable with a remediation hint.
    """
    try:
        return call_api(address, target, method=method, json_body=json_body, timeout=ENGINE_TIMEOUT)
    except REQUEST_ERRORS as error:
        raise _translate_error(address, error) from error


def _translate_error(address: str, error: Exception) -> ShoalError:
    """Convert a connection or API error to a ShoalError with a remediation hint."""
    message = str(error)
    if isinstance(error, FileNotFoundError | ConnectionRefusedError):
        return Unavailable(
            f"cannot connect to the engine at {address}. Start Docker with `systemctl start docker`, or "
            "specify its socket with --from unix:///PATH",
            code="engine_unavailable",
        )
    if isinstance(error, PermissionError):
        return Unavailable(
            f"cannot connect to {address}: permission denied. Run the command as root",
            code="permission_denied",
        )
    if "does not have a leader" in message:
        return Unavailable(
            "cannot read the old swarm: it has no leader. A majority of its managers must be online. Check "
            "them with `docker node ls`",
            code="no_leader",
        )
    # The HTTP client reports an error response as a bare OSError with the server's message.
    if type(error) is OSError and error.errno is None:
        return Unavailable(f"the engine at {address} rejected the request: {message}")
    return Unavailable(
        f"the engine at {address} did not respond: {message or type(error).__name__}. Check the engine log, "
        "then try again"
    )


# -- networks ------------------------------------------------------------------------------------------------
def fetch_used_networks(
    listed: Sequence[Json], services: Sequence[Json], get: Callable[[str], Json]
) -> Sequence[Json]:
    """Return the listed networks plus the host-local ones (`host`, `bridge`) that services use.

    The swarm assigns IDs to host-local networks but does not list them.
    """
    missing = set()
    for service in services:
        missing |= {attachment["Target"] for attachment in _attachments(service["Spec"])}
    missing -= {network["Id"] for network in listed}
    return [*listed, *(get(f"/networks/{quote(target, safe='')}?scope=swarm") for target in sorted(missing))]


def _attachments(spec: Json) -> Sequence[Json]:
    return (*(spec.get("Networks") or ()), *(spec["TaskTemplate"].get("Networks") or ()))
