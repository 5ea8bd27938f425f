"""`service scale`: set the replica counts of services, with one update per service."""

from shoal.cli.framework.command import Command, Names, Waits
from shoal.cli.prompts import YES
from shoal.cli.services import shared_volumes
from shoal.cli.services.convergence import wait_for_convergence
from shoal.cli.services.outages import send_confirmed
from shoal.cli.session import Session
from shoal.cli.stack_file_sync import WRITE_FILE, sync_change_to_stack_file
from shoal.client.connection.client import Json
from shoal.client.errors import CliError, ConvergenceError, UsageError
from shoal.client.flags import values
from shoal.client.flags.parser import Flags, ParsedArguments
from shoal.client.flags.service import DETACH
from shoal.client.services.feature_gate import require_shoal
from shoal.deploy.progress import Target


def _scale(session: Session, parsed: ParsedArguments) -> None:
    """Scale each service, then wait for all of them to converge. Continues past rejected requests.

    For the exit code, a rejected request takes precedence over a failure to converge.
    """
    targets = [_parse_scale_specifier(specifier) for specifier in parsed.args]
    if not parsed.flags.is_enabled("detach"):
        require_shoal(session.client)
    scaled, request_errors, convergence_errors = {}, [], []
    for name, replicas in targets:
        try:
            scaled[name] = _scale_service(session, name, replicas, parsed.flags)
        except CliError as request_error:
            request_errors.append(f"{name}: {request_error.message}")
    if scaled and not parsed.flags.is_enabled("detach"):
        try:
            wait_for_convergence(session, scaled)
        except ConvergenceError as error:
            convergence_errors.append(error.message)
    if request_errors:
        raise CliError("\n".join([*request_errors, *convergence_errors]))
    if convergence_errors:
        raise ConvergenceError("\n".join(convergence_errors))


def _parse_scale_specifier(specifier: str) -> tuple[str, str]:
    """Parse SERVICE=REPLICAS."""
    name, equals, replicas = specifier.partition("=")
    if not equals or not name or not replicas:
        raise UsageError(f"invalid scale specifier '{specifier}'.")
    return name, replicas


def _scale_service(session: Session, name: str, replicas: str, flags: Flags) -> Target:
    """Set a service's replica count.

    The API replaces the whole spec, so `registryAuthFrom` is needed to preserve the registry credentials.
    """
    try:
        count = values.parse_uint(replicas)
    except ValueError as error:
        raise CliError(f"invalid replicas value {replicas}: {error}") from None
    service = session.client.get(f"/services/{name}")
    spec = service["Spec"]
    set_replicas(spec, count)
    shared_volumes.warn_about_shared_volumes(session, spec, service)
    path, query = (
        f"/services/{service['ID']}/update",
        {"version": service["Version"]["Index"], "registryAuthFrom": "spec"},
    )
    response = send_confirmed(
        session, flags, lambda guard: session.client.post(path, spec, {**query, **guard}), service
    )
    session.report_warnings(response)
    has_warnings = bool(response and response.get("Warnings"))
    # Autoscaling may override the count, in which case the daemon's warning reports it.
    if not has_warnings or _get_replicas(session.client.get(f"/services/{service['ID']}")) in {None, count}:
        session.print_line(f"{name} scaled to {count}")
    sync_change_to_stack_file(session, service, flags)
    return Target.after(service)


def set_replicas(spec: Json, count: int) -> None:
    """Set the replica count, or a job's total completions. Raises CliError for global modes."""
    mode = spec.get("Mode") or {}
    if mode.get("Replicated") is not None:
        mode["Replicated"]["Replicas"] = count
    elif mode.get("ReplicatedJob") is not None:
        mode["ReplicatedJob"]["TotalCompletions"] = count
    else:
        raise CliError("scale can only be used with replicated or replicated-job mode")


def _get_replicas(service: Json) -> int | None:
    """Return the replica count, or None if the service is not replicated."""
    replicated = (service["Spec"].get("Mode") or {}).get("Replicated") or {}
    return replicated.get("Replicas")


scale = Command(
    "scale",
    _scale,
    help="Set the replica count of one or more services",
    arguments="SERVICE=REPLICAS [SERVICE=REPLICAS...]",
    flags=(DETACH, WRITE_FILE, YES),
    complete="service",
    waits=Waits.SERVICES,
    names=Names("service", "confirm"),
)
