"""Keeps the secrets in a container's configuration out of the engine's responses.

The container's own node applies this, so it covers every client, role and manager. Labels say what to hide,
so it also works for a task that the node no longer knows.
"""

from dataclasses import replace
from urllib.parse import unquote

import msgspec

from node_agent.docker_api.passthrough.engine_request import EngineRequest
from shoal_common.api.errors import Forbidden
from shoal_common.api.services.default_logs import DEFAULT_DRIVER_LABEL, PUBLIC_LOG_OPTIONS
from shoal_common.api.services.secret_variables import SECRET_VARIABLES_LABEL
from shoal_common.api.stacks.variables import HIDDEN_VALUE
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineResponse

_MASKING_LABELS = (SECRET_VARIABLES_LABEL, DEFAULT_DRIVER_LABEL)
SAFE_PS_OPTIONS = frozenset({"", "-e", "-ef", "-efww", "ax", "aux", "-aux", "auxww"})
"""The options of `top` that show no environment. Many others do, such as `e` and `-o environ`."""


def is_inspection(request: EngineRequest) -> bool:
    return request.method == "GET" and _is_container_request(request, "json")


def _is_container_request(request: EngineRequest, action: str) -> bool:
    """A container's name can contain slashes, and Podman's own routes have a prefix."""
    container, _, last = unquote(request.path).partition("/containers/")[2].rpartition("/")
    return bool(container) and last == action


def mask_inspection(reply: EngineResponse) -> EngineResponse:
    if not reply.ok or not any(label.encode() in reply.body for label in _MASKING_LABELS):
        return reply
    details = reply.json()
    config = details.get("Config") or {}
    labels = config.get("Labels") or {}
    if names := labels.get(SECRET_VARIABLES_LABEL):
        secret = set(names.split(","))
        config["Env"] = [
            f"{name}={HIDDEN_VALUE}" if (name := entry.partition("=")[0]) in secret else entry
            for entry in config.get("Env") or ()
        ]
    if DEFAULT_DRIVER_LABEL in labels:
        options = ((details.get("HostConfig") or {}).get("LogConfig") or {}).get("Config") or {}
        options.update(dict.fromkeys(options.keys() - PUBLIC_LOG_OPTIONS, HIDDEN_VALUE))
    return replace(reply, body=msgspec.json.encode(details))


async def check_process_listing(request: EngineRequest, client: EngineClient) -> None:
    """Raise Forbidden for options of `top` with which ps might print secret variables, as `e` does."""
    if not _is_container_request(request, "top") or all(
        value in SAFE_PS_OPTIONS for name, value in request.query.pairs if name == "ps_args"
    ):
        return
    reply = await client.request("GET", f"{request.path.rpartition('/')[0]}/json")
    if reply.ok and SECRET_VARIABLES_LABEL in (reply.json()["Config"].get("Labels") or {}):
        raise Forbidden(
            "these ps options could show the container's secret variables. Use -ef or aux",
            code="restricted_option",
            reason="secret_variables",
        )
