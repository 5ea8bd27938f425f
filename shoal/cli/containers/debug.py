"""`exec --image`: runs another image's tools in the network and process namespaces of a task.

The container is a one-off sidecar of that task. It has no network of its own, so the task's network rules
apply to it. Sidecars are for administrators, and this one belongs to no stack, so no team can open it.
"""

from collections.abc import Sequence
from secrets import token_hex

from shoal.cli.containers import one_off
from shoal.cli.containers.resolve_target import resolve_container
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError, CliError, UsageError
from shoal.client.flags.parser import Flags
from shoal.client.images import digests, registry_auth
from shoal.client.services.extensions import encode_extensions_header
from shoal.client.services.feature_gate import require_shoal
from shoal_common.api.services.replicas import AUTO_REMOVE, DEBUG_OF
from shoal_common.api.services.sidecars import NETWORK, PID


def debug_task(
    session: Session, flags: Flags, target: str, command: Sequence[str], variables: Sequence[str]
) -> None:
    """Run the command, or else the image's default one, and exit with its exit code."""
    if flags.is_enabled("detach"):
        raise UsageError("--detach cannot be used with --image: the container ends with this command")
    if command:  # as for any exec, there is no input or terminal without -i and -t
        for flag in ("interactive", "tty"):
            flags = flags.with_value(flag, flags.is_enabled(flag))
    tty = one_off.should_allocate_tty(session, flags)
    require_shoal(session.client, new_feature="exec --image")
    service_name, task_id = _find_task(session, target, flags.text("slot"))
    spec = build_debug_spec(flags, task_id, command, variables, tty=tty)
    auth = registry_auth.load_auth_header(session, flags.text("image"))
    digests.pin_image(session.client, spec, auth, query_registry=False)
    options: Json = {"CompanionOf": f"{service_name}:{NETWORK},{PID}"}
    if flags.is_enabled("privileged"):
        options["Run"] = {"Privileged": True}
    headers = {**encode_extensions_header(options), "X-Registry-Auth": auth}
    try:
        created = session.client.post("/services/create", spec, headers=headers)
    except ApiError as error:
        if error.status == 403 and not error.has_code("host_access_denied"):
            error.message = "only an administrator can use exec --image"
        raise
    session.report_warnings(created)
    if tty:
        session.warn(f"The files of {target} are in /proc/1/root")
    one_off.follow_job(session, flags, created["ID"], spec["Name"], tty=tty, kill_on_disconnect=True)


def _find_task(session: Session, target: str, slot: str) -> tuple[str, str]:
    """Return the name of the target's service, and the ID of its task."""
    container = resolve_container(session.client, target, slot=slot)
    details = session.client.get(f"/containers/{container}/json")
    labels = details["Config"].get("Labels") or {}
    if "com.docker.swarm.task.id" not in labels:
        raise CliError(f"--image works only with a service's task, but {target} is a standalone container")
    if not details["State"]["Running"]:
        raise CliError(f"container {target} is not running")
    return labels["com.docker.swarm.service.name"], labels["com.docker.swarm.task.id"]


def build_debug_spec(
    flags: Flags, task_id: str, command: Sequence[str], variables: Sequence[str], *, tty: bool
) -> Json:
    """Return the spec of the debugging job."""
    container = {
        "Image": flags.text("image"),
        # Together, these let /proc/PID/root be read whichever user the task runs as.
        "User": "0",
        "CapabilityAdd": ["CAP_SYS_PTRACE"],
        "Command": [*command],
        "StopGracePeriod": 0,
    }
    template = {"ContainerSpec": container, "LogDriver": {"Name": "none"}}
    base = {"Name": "", "Labels": {}, "TaskTemplate": template}
    spec = one_off.build_job_spec(base, "debug", flags, (), variables, tty=tty)
    spec["Name"] = f"debug-{token_hex(4)}"
    spec["Labels"] |= {DEBUG_OF: task_id, AUTO_REMOVE: "true"}
    return spec
