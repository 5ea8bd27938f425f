"""Emulation of newer API features on older engines, for the rules in `engine_compat`.

Each function takes a request and returns the response, a request to continue with, or None if the request
does not use the feature.
"""

import asyncio
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import urlencode

import msgspec

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.hijack import MULTIPLEXED_STREAM, RAW_STREAM
from node_agent.docker_api.http.messages import parse_engine_list
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from node_agent.docker_api.passthrough.volume_usage import remove_volumes
from shoal_common.api.errors import InvalidArgument, InvalidValue
from shoal_common.http.protocol import Headers
from worker.engines.docker.client import EngineClient, quote_path_segment
from worker.engines.docker.responses import EngineResponse

DEFAULT_STOP_TIMEOUT = 10
"""Docker's default grace period in seconds. The container or the request can override it."""
_ANONYMOUS = re.compile(r"[0-9a-f]{64}")
"""Name pattern of anonymous volumes. Older engines do not label them."""
_JSON_HEADERS = Headers([("Content-Type", "application/json")])


def _json_reply(value: object, *, status: int = 200) -> EngineResponse:
    return EngineResponse(status=status, headers=_JSON_HEADERS, body=msgspec.json.encode(value) + b"\n")


def _empty_reply(status: int) -> EngineResponse:
    return EngineResponse(status=status, headers=Headers(), body=b"")


def _resource_path(request: EngineRequest) -> str:
    """Return the container or exec path, without the trailing operation."""
    return request.path.rpartition("/")[0]


# -- containers ----------------------------------------------------------------------------------------------
async def create_with_multiple_networks(
    request: EngineRequest, engine: EngineClient
) -> EngineResponse | None:
    """Create a container on its first network, then connect the others.

    The container is removed if any connect fails.
    """
    endpoints = request.endpoints
    if len(endpoints) < 2:
        return None
    mode = request.host_config.get("NetworkMode", "")
    # The engine always connects the `NetworkMode` network, so that one goes first.
    first = mode if mode in endpoints else next(iter(endpoints))
    create_request = request.with_fields(NetworkingConfig={"EndpointsConfig": {first: endpoints[first]}})
    created = await engine.request("POST", request.path, query=request.query.text, json=create_request.json)
    if not created.ok:
        return created
    container = created.json()["Id"]
    for network in endpoints:
        if network == first:
            continue
        connect = {"Container": container, "EndpointConfig": endpoints[network]}
        connected = await engine.request(
            "POST", f"/networks/{quote_path_segment(network)}/connect", json=connect
        )
        if not connected.ok:
            # `v` also removes the container's anonymous volumes.
            await engine.request("DELETE", f"/containers/{container}", query="force=1&v=1")
            return connected
    return created


async def stop_with_signal(request: EngineRequest, engine: EngineClient) -> EngineResponse | None:
    """Send the requested signal, wait for the grace period, then stop the container immediately."""
    if not request.query.get("signal"):
        return None
    error_reply = await _signal_and_wait(request, engine)
    if error_reply is not None:
        return error_reply
    # The grace period has already elapsed.
    stopped = await engine.request("POST", request.path, query="t=0")
    # 304: the container exited in response to the signal.
    return _empty_reply(204) if stopped.status == 304 else stopped


async def restart_with_signal(request: EngineRequest, engine: EngineClient) -> EngineResponse | None:
    """Send the requested signal, wait for the grace period, then restart the container."""
    if not request.query.get("signal"):
        return None
    inspected = await engine.request("GET", f"{_resource_path(request)}/json")
    # The container would be removed before it could restart.
    if inspected.ok and inspected.json()["HostConfig"]["AutoRemove"]:
        raise InvalidArgument(
            "restarting an auto-remove container with a custom signal requires a container engine with API "
            "version 1.42 or later",
            code="engine_too_old",
            feature="signal",
            required_version="1.42",
        )
    error_reply = await _signal_and_wait(request, engine)
    if error_reply is not None and error_reply.status != 304:
        return error_reply
    return await engine.request("POST", request.path, query="t=0")


async def _signal_and_wait(request: EngineRequest, engine: EngineClient) -> EngineResponse | None:
    """Signal a container and wait for it to stop.

    Returns None once it has stopped or the timeout has expired. Otherwise returns the reply for the client.
    """
    container = _resource_path(request)
    inspected = await engine.request("GET", f"{container}/json")
    if not inspected.ok:
        return inspected
    details = inspected.json()
    if not details["State"]["Running"]:
        # Docker returns 304 for stopping a stopped container.
        return _empty_reply(304)
    signal = urlencode({"signal": request.query.get("signal")})
    killed = await engine.request("POST", f"{container}/kill", query=signal)
    if not killed.ok:
        # 409: the container stopped after the inspect call.
        return _empty_reply(304) if killed.status == 409 else killed
    configured = details["Config"].get("StopTimeout")
    seconds = request.query.get_int("t", DEFAULT_STOP_TIMEOUT if configured is None else configured)
    try:
        # As in Docker, a negative timeout waits indefinitely.
        async with asyncio.timeout(seconds if seconds >= 0 else None):
            await engine.request("POST", f"{container}/wait", query="condition=not-running")
    except TimeoutError:
        return None
    return None


async def apply_container_console_size(request: EngineRequest, engine: EngineClient) -> EngineRequest | None:
    """Resize the TTY after the container starts. Older engines store `ConsoleSize` but ignore it."""
    container = _resource_path(request)
    inspected = await engine.request("GET", f"{container}/json")
    if not inspected.ok or not inspected.json()["Config"]["Tty"]:
        return None
    size = inspected.json()["HostConfig"].get("ConsoleSize")
    return _with_resize(request, size, f"{container}/resize", attempts=5)


async def apply_exec_console_size(request: EngineRequest, _: EngineClient) -> EngineRequest | None:
    """Resize the TTY after the exec starts, and set the stream's media type."""
    with_media_type = replace(request, media_type=_stream_type(has_tty=bool(request.json.get("Tty"))))
    size, path = request.json.get("ConsoleSize"), f"{_resource_path(request)}/resize"
    return _with_resize(with_media_type, size, path, attempts=500) or with_media_type


def _with_resize(request: EngineRequest, size: Any, path: str, *, attempts: int) -> EngineRequest | None:
    """Add a follow-up resize call to the request, or return None if `size` is unset or invalid.

    Use few `attempts` if the client is blocked meanwhile, and many if the resize runs alongside a stream.
    """
    if not isinstance(size, list) or len(size) != 2 or not all(size):
        return None
    query = urlencode({"h": size[0], "w": size[1]})

    async def resize(engine: EngineClient) -> None:
        for _ in range(attempts):  # the process may not have started yet
            if (await engine.request("POST", path, query=query)).ok:
                return
            await asyncio.sleep(0.02)

    return replace(request, follow_up=resize)


async def set_stream_media_type(request: EngineRequest, engine: EngineClient) -> EngineRequest | None:
    """Set the stream's media type, which depends on whether the container has a TTY."""
    inspected = await engine.request("GET", f"{_resource_path(request)}/json")
    if not inspected.ok:
        return None
    return replace(request, media_type=_stream_type(has_tty=inspected.json()["Config"]["Tty"]))


def _stream_type(*, has_tty: bool) -> str:
    return RAW_STREAM if has_tty else MULTIPLEXED_STREAM


# -- volumes -------------------------------------------------------------------------------------------------
async def prune_anonymous_volumes(
    request: EngineRequest, engine: EngineClient
) -> EngineResponse | EngineRequest:
    """Prune only anonymous volumes. With `all`, the engine's own prune already behaves correctly."""
    filters = Filters.parse(request.query.get("filters"), allowed={"all", "label", "label!"})
    label_filters = filters.without("all")
    if filters.get_bool("all", default=False):
        return request.with_query(filters=label_filters.encode())
    listed = await engine.request(
        "GET", "/volumes", query=urlencode({"filters": '{"dangling":{"true":true}}'})
    )
    if not listed.ok:
        return listed
    volumes = parse_engine_list(listed, "Volumes")
    unused = [
        volume for volume in volumes if is_anonymous(volume) and _matches_prune_filters(volume, label_filters)
    ]
    return _json_reply(await remove_volumes(unused, engine))


async def prune_empty_build_cache(_: EngineRequest, __: EngineClient) -> EngineResponse:
    """Report an empty build cache.

    `system prune` prunes the build cache last, and an error would fail the whole command.
    """
    return _json_reply({"CachesDeleted": None, "SpaceReclaimed": 0})


def is_anonymous(volume: Mapping[str, Any]) -> bool:
    return (
        _ANONYMOUS.fullmatch(volume["Name"]) is not None
        and volume["Driver"] == "local"
        and not volume.get("Options")
    )


def _matches_prune_filters(resource: Mapping[str, Any], filters: Filters) -> bool:
    return filters.matches_labels(resource.get("Labels")) and not filters.is_excluded(resource.get("Labels"))


# -- images and disk usage -----------------------------------------------------------------------------------
async def list_images_with_shared_size(request: EngineRequest, engine: EngineClient) -> EngineResponse | None:
    """List images with `SharedSize`, which older engines compute only for `system df`."""
    if not request.query.get_bool("shared-size"):
        return None
    listed = await engine.request("GET", request.path, query=request.with_query(shared_size=None).query.text)
    usage = await engine.request("GET", "/system/df")
    if not listed.ok or not usage.ok:
        return usage if listed.ok else listed
    sizes = {image["Id"]: image["SharedSize"] for image in usage.json()["Images"] or ()}
    # In Docker's API, -1 means not computed.
    return _json_reply([{**image, "SharedSize": sizes.get(image["Id"], -1)} for image in listed.json()])


_FIELDS_BY_TYPE = {
    "container": {"Containers"},
    "image": {"Images", "LayersSize"},
    "volume": {"Volumes"},
    "build-cache": {"BuildCache", "BuilderSize"},
}


async def fetch_disk_usage(request: EngineRequest, engine: EngineClient) -> EngineResponse:
    """Filter `system df` by type, because older engines always report all types."""
    types = request.query.get_all("type") or [*_FIELDS_BY_TYPE]
    fields: set[str] = set()
    for type_ in types:
        if type_ not in _FIELDS_BY_TYPE:
            raise InvalidValue(f"unknown object type: {type_}", "type", type_)
        fields |= _FIELDS_BY_TYPE[type_]
    reply = await engine.request("GET", request.path)
    if not reply.ok:
        return reply
    return _json_reply({name: value for name, value in reply.json().items() if name in fields})
