"""Extraction of secret data from the old swarm.

Docker only exposes secret data to tasks, so a temporary service mounts every secret, plus a templated config
that concatenates them. This yields the raw text of secrets that are themselves templates. Docker still
renders those secrets, and does not start the task if rendering fails. In that case the missing reference is
added and the task is retried.
"""

import re
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from node_agent.host_tools.adoption import secrets_host
from node_agent.host_tools.adoption.hosts import Host, StepRunner
from node_agent.host_tools.adoption.old_swarm import Json, OldSwarm
from node_agent.host_tools.adoption.secrets_host import SECRET_DUMP_PATH
from node_agent.host_tools.adoption.swarm_reader import TEMP_SERVICE_NAME, request_engine
from shoal_common.api.errors import FailedPrecondition, ShoalError, Unavailable

_SETTLED_STATES = frozenset({"running", "complete", "failed", "rejected", "shutdown", "orphaned", "remove"})
_POLL_INTERVAL, _MAX_POLLS = 0.05, 1200
_NO_HOSTS = StepRunner(())
_TEMPLATE_ERROR = re.compile(r"failed to expand templated secret (\w+)")
_MISSING_REFERENCE_PATTERNS = {
    "secret_targets": re.compile(r"(?m)^(?>.*?secret target )(.+) not found"),
    "config_targets": re.compile(r"(?m)^(?>.*?config target )(.+) not found"),
    "labels": re.compile(r'map has no entry for key "(.+)"'),
}
"""Patterns for unresolved template references, keyed by the TaskInputs field that supplies them."""


class TaskInputs(Struct, frozen=True, kw_only=True):
    """The secrets to extract, and the targets and labels that their templates reference."""

    secrets: Mapping[str, str]
    """Secret name by ID."""
    secret_targets: tuple[str, ...] = ()
    config_targets: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()

    def adjust_for_error(self, error: str) -> TaskInputs | None:
        """Return the inputs to retry with after a task error, or None if it is not a template error."""
        failure = _TEMPLATE_ERROR.search(error)
        if failure is None:
            return None
        for field, pattern in _MISSING_REFERENCE_PATTERNS.items():
            missing, current = pattern.search(error), getattr(self, field)
            if missing and missing[1] not in current:
                return replace(self, **{field: (*current, missing[1])})
        # The template cannot be satisfied, so skip this secret.
        return replace(self, secrets={key: name for key, name in self.secrets.items() if key != failure[1]})


class ExtractionNode(Struct, frozen=True, kw_only=True):
    """The node that runs the extraction task."""

    node_id: str
    container: Json
    read_output: Callable[[str], bytes]


def extract_secrets(
    address: str,
    swarm: OldSwarm,
    *,
    hosts: StepRunner = _NO_HOSTS,
    sleep: Callable[[float], None] = time.sleep,
) -> Mapping[str, bytes]:
    """Run a temporary task and return the secret data by ID.

    Skips driver-backed secrets, and secrets whose template Docker cannot render (no task can use those). The
    task runs locally, or on one of `hosts` if this manager is not schedulable. The temporary service is
    removed afterward, as is one left by a killed run.
    """
    call_api = partial(request_engine, address)
    _remove_service(call_api)
    stored_secrets = [secret for secret in swarm.secrets if not secret["Spec"].get("Driver")]
    inputs = TaskInputs(secrets={secret["ID"]: secret["Spec"]["Name"] for secret in stored_secrets})
    node = _select_node(address, swarm, hosts) if inputs.secrets else None
    # Each attempt may reveal another unresolved template reference.
    while node and inputs.secrets:
        with _temporary_task(call_api, inputs, node, sleep) as task:
            if task["Status"]["State"] == "running":
                return parse_secret_dump(
                    node.read_output(task["Status"]["ContainerStatus"]["ContainerID"]), inputs.secrets
                )
        error = task["Status"].get("Err") or task["Status"]["State"]
        adjusted = inputs.adjust_for_error(error)
        if adjusted is None:
            raise Unavailable(f"cannot read secrets: the temporary task failed to start: {error}")
        inputs = adjusted
    return {}


# -- task inputs ---------------------------------------------------------------------------------------------
def build_dump_template(secrets: Iterable[str]) -> str:
    """Return a Go template that outputs each secret prefixed with its length."""
    return "".join(
        f'{{{{$data := secret "{secret}"}}}}{{{{len $data}}}}\n{{{{$data}}}}' for secret in secrets
    )


def parse_secret_dump(content: bytes, secrets: Iterable[str]) -> Mapping[str, bytes]:
    """Parse the output of the `build_dump_template` template into data by secret ID."""
    data, offset = {}, 0
    for secret in secrets:
        start = content.index(b"\n", offset) + 1
        offset = start + int(content[offset : start - 1])
        data[secret] = content[start:offset]
    return data


def build_service_spec(inputs: TaskInputs, config: str, node: ExtractionNode) -> Json:
    """Return the spec of the temporary service."""
    secrets = [_secret_reference(inputs, secret, secret) for secret in inputs.secrets]
    # Templates only need these targets to exist, so any secret will do.
    first = next(iter(inputs.secrets))
    secrets += [_secret_reference(inputs, first, target) for target in inputs.secret_targets]
    configs = [
        {"ConfigID": config, "ConfigName": TEMP_SERVICE_NAME, "File": _file_target(target)}
        for target in (SECRET_DUMP_PATH, *inputs.config_targets)
    ]
    return {
        "Name": TEMP_SERVICE_NAME,
        "Labels": dict.fromkeys(inputs.labels, ""),
        "TaskTemplate": {
            "ContainerSpec": {**node.container, "Secrets": secrets, "Configs": configs},
            "LogDriver": {"Name": "none"},
            "Placement": {"Constraints": [f"node.id=={node.node_id}"]},
            "RestartPolicy": {"Condition": "none"},
        },
        # The service has no clients, so avoid allocating a VIP.
        "EndpointSpec": {"Mode": "dnsrr"},
    }


def _secret_reference(inputs: TaskInputs, secret: str, target: str) -> Json:
    return {"SecretID": secret, "SecretName": inputs.secrets[secret], "File": _file_target(target)}


def _file_target(name: str) -> Json:
    return {"Name": name, "UID": "0", "GID": "0", "Mode": 0o400}


# -- node selection ------------------------------------------------------------------------------------------
def _select_node(address: str, swarm: OldSwarm, hosts: StepRunner) -> ExtractionNode:
    """Select a node for the task, preferring the local one.

    Raises FailedPrecondition if no node can run it.
    """
    reason = (
        "this manager is not schedulable. Use another manager, or activate this one with `docker node "
        "update --availability active`"
    )
    local_node_id = swarm.info["Swarm"]["NodeID"]
    eligible = {node["ID"] for node in swarm.nodes if can_run_linux_tasks(node)}
    if local_node_id in eligible:
        try:
            local_spec = secrets_host.prepare_container_spec(address)
            return ExtractionNode(
                node_id=local_node_id,
                container=local_spec,
                read_output=partial(secrets_host.read_secret_dump, address),
            )
        except FailedPrecondition as error:
            reason = str(error)
    others = [host for host in hosts.hosts if host.node_id in eligible and not host.is_local]
    results = hosts.map_hosts(lambda host: hosts.run(host, "secrets-container"), others)
    for host, container in results.items():
        if not isinstance(container, ShoalError):
            return ExtractionNode(
                node_id=host.node_id,
                container=container,
                read_output=partial(_fetch_remote_output, hosts, host),
            )
    # Report only the local error and the first remote one.
    problems = [f"cannot start a task to read the secrets: {reason}", *map(str, results.values())]
    raise FailedPrecondition("; ".join(problems[:2]))


def _fetch_remote_output(hosts: StepRunner, host: Host, container: str) -> bytes:
    return b64decode(hosts.run(host, "secrets-take", {"container": container}))


def can_run_linux_tasks(node: Json) -> bool:
    """Return True if the node is an active, ready Linux node."""
    system, availability = node["Description"]["Platform"]["OS"], node["Spec"]["Availability"]
    return (system, availability, node["Status"]["State"]) == ("linux", "active", "ready")


# -- task lifecycle ------------------------------------------------------------------------------------------
@contextmanager
def _temporary_task(
    call_api: Callable[..., Any], inputs: TaskInputs, node: ExtractionNode, sleep: Callable[[float], None]
) -> Iterator[Json]:
    """Create the temporary service, yield its task once it runs or fails, and clean up on exit."""
    tasks: list[Json] = []
    try:
        data = b64encode(build_dump_template(inputs.secrets).encode()).decode()
        config = {"Name": TEMP_SERVICE_NAME, "Data": data, "Templating": {"Name": "golang"}}
        config_id = call_api("/configs/create", method="POST", json_body=config)["ID"]
        spec = build_service_spec(inputs, config_id, node)
        service = call_api("/services/create", method="POST", json_body=spec)["ID"]
        for _ in range(_MAX_POLLS):
            tasks = call_api(f"/tasks?filters={_encode_filters(service=service)}")
            if tasks and tasks[0]["Status"]["State"] in _SETTLED_STATES:
                break
            sleep(_POLL_INTERVAL)
        if not tasks:
            raise Unavailable(
                "cannot read secrets: no task was created for the temporary service. Check that the swarm "
                "has a leader with `docker node ls`"
            )
        yield tasks[0]
    finally:
        _remove_service(call_api)
        if tasks:
            _wait_removed(call_api, tasks[0]["ID"], sleep)


def _wait_removed(call_api: Callable[..., Any], task: str, sleep: Callable[[float], None]) -> None:
    for _ in range(_MAX_POLLS):
        if not call_api(f"/tasks?filters={_encode_filters(id=task)}"):
            return
        sleep(_POLL_INTERVAL)


def _remove_service(call_api: Callable[..., Any]) -> None:
    """Remove the temporary service and its config of the same name."""
    for kind in ("services", "configs"):
        for row in call_api(f"/{kind}?filters={_encode_filters(name=TEMP_SERVICE_NAME)}"):
            if row["Spec"]["Name"] == TEMP_SERVICE_NAME:  # the name filter matches by prefix
                call_api(f"/{kind}/{row['ID']}", method="DELETE")


def _encode_filters(**names: str) -> str:
    return quote(msgspec.json.encode({key: [name] for key, name in names.items()}))
