"""Extraction of service registry credentials from swarmkit's task database.

The Docker API does not expose them, but each node stores them in `tasks.db`. A service's current credentials
are those of its newest task on any node, so each result includes the task's spec version.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from node_agent.config import Config
from node_agent.host_tools.adoption import bolt
from node_agent.host_tools.adoption.secrets_host import resolve_engine_address
from node_agent.host_tools.adoption.swarm_reader import request_engine
from shoal_common.api.errors import Unavailable
from shoal_common.formats.protobuf import get_nested_field

RegistryAuths = Mapping[str, tuple[int, str]]
"""(spec version, X-Registry-Auth) by service ID. The auth value may be empty."""

_SERVICE_ID = 4
_SPEC_VERSION = (14, 1)
_REGISTRY_AUTH = (3, 1, 10, 64)
"""Field numbers in swarmkit's api/objects.proto and api/specs.proto: task, spec, container, pull options."""


def registry_auths_step(config: Config, request: Mapping[str, Any]) -> RegistryAuths:
    """Read the credentials stored on this host (the `registry-auths` step)."""
    root = request_engine(resolve_engine_address(config, request), "/info")["DockerRootDir"]
    file = Path(root, "swarm", "worker", "tasks.db")
    try:
        # Bucket names are from swarmkit's agent/storage.go.
        tasks = [
            data
            for path, data in bolt.read_database(file).items()
            if path[:2] == (b"v1", b"tasks") and path[-1] == b"data"
        ]
        return merge_newest_auths(map(parse_task_auth, tasks))
    except OSError as read_error:
        raise Unavailable(
            f"cannot read {file}: {read_error.strerror}. Run the command as root on the engine's host"
        ) from read_error
    except ValueError as error:
        raise Unavailable(f"cannot parse a task in {file}: {error}") from error


def merge_newest_auths(sources: Iterable[RegistryAuths]) -> RegistryAuths:
    """Merge credentials, keeping the highest spec version of each service."""
    merged = dict[str, tuple[int, str]]()
    for auths in sources:
        for service, (version, auth) in auths.items():
            merged[service] = max(merged.get(service, (-1, "")), (version, auth))
    return merged


def parse_task_auth(task: bytes) -> RegistryAuths:
    """Extract the credentials from an encoded task. Network attachment tasks have none."""
    service, version = get_nested_field(task, _SERVICE_ID), get_nested_field(task, *_SPEC_VERSION)
    if not service:
        return {}
    auth = _decode_text(get_nested_field(task, *_REGISTRY_AUTH))
    return {_decode_text(service): (version if isinstance(version, int) else 0, auth)}


def _decode_text(value: bytes | int | None) -> str:
    return value.decode() if isinstance(value, bytes) else ""
