"""Compatibility rules for API features that were added after version 1.41, the oldest supported engine
version.

Older engines ignore unknown fields, which either drops the feature or broadens the request (`volumes/prune`
would delete named volumes). Each rule therefore rewrites the request, emulates it with several calls, rejects
it with status 400, or documents that ignoring it is harmless. A rule applies if the client's version has the
feature and the engine's does not. Older clients get the semantics of their own version.

Podman's API version is unreliable: 5.8 reports 1.44 but still deletes named volumes. Rules therefore name the
first Podman release, if any, that behaves like Docker.

`OLD_CLIENT_RULES` covers the opposite case: the engine no longer supports the client's version, so the
request is sent in a newer one.
"""

import re
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import NamedTuple, assert_never

from node_agent.docker_api.passthrough import compat_rules as change
from node_agent.docker_api.passthrough import engine_emulations as emulate
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from shoal_common.api.errors import InvalidArgument
from worker.engines.docker.client import EngineClient
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import PODMAN_UNSUPPORTED, ApiVersion, EngineVersions, PodmanRelease


class Reject(NamedTuple):
    """Rejects the request if `check` returns the name of an unsupported feature."""

    check: Callable[[EngineRequest], str | None]


class Rewrite(NamedTuple):
    """Translates the request into a form that the engine supports."""

    translate: Callable[[EngineRequest], EngineRequest]


class Emulate(NamedTuple):
    """Emulates the feature with other calls.

    `run` returns the response, a request to continue with, or None if the request does not use the feature.
    """

    run: Callable[[EngineRequest, EngineClient], Awaitable[EngineResponse | EngineRequest | None]]


class Ignore(NamedTuple):
    """Leaves the request unchanged, because the engine can safely ignore the feature."""

    reason: str


class CompatRule(NamedTuple):
    """How to handle one API feature on an engine that lacks it."""

    description: str
    since: ApiVersion
    method: str
    path: str
    """Regular expression that must match the whole path."""
    action: Reject | Rewrite | Emulate | Ignore
    podman: PodmanRelease = PODMAN_UNSUPPORTED
    """First Podman release that supports the feature."""

    def matches(self, method: str, path: str) -> bool:
        return self.method == method and re.fullmatch(self.path, path) is not None


class AdaptedRequest(NamedTuple):
    """A rewritten request and its pending emulations."""

    request: EngineRequest
    emulations: tuple[Emulate, ...]


# -- rule selection ------------------------------------------------------------------------------------------
def find_compat_rules(
    *, method: str, path: str, client: ApiVersion, engine: EngineVersions
) -> tuple[CompatRule, ...]:
    """Return the rules that apply to a request."""
    return tuple(rule for rule in select_rules_for_versions(client, engine) if rule.matches(method, path))


@lru_cache(maxsize=64)
def select_rules_for_versions(client: ApiVersion, engine: EngineVersions) -> tuple[CompatRule, ...]:
    """Return the rules from all tables for a client and engine version. Usually there are none."""
    rules = []
    # The client has the feature, but the engine does not.
    if engine.negotiated_version < client:
        rules += [
            rule
            for rule in OLD_ENGINE_RULES
            if rule.since <= client and not engine.supports(rule.since, min_podman_version=rule.podman)
        ]
    # The client predates a behavior change that the engine has.
    rules += [
        rule
        for rule in OLD_CLIENT_RULES
        if client < rule.since and engine.always_supports(rule.since, min_podman_version=rule.podman)
    ]
    if engine.is_podman:
        rules += PODMAN_RULES
    return tuple(rules)


# -- rule application ----------------------------------------------------------------------------------------
def apply_compat_rules(
    request: EngineRequest, rules: tuple[CompatRule, ...], engine: EngineVersions
) -> AdaptedRequest:
    """Apply the rewrites and collect the emulations. Raises InvalidArgument for unsupported features."""
    emulations = []
    for rule in rules:
        match rule.action:
            case Reject(check=check):
                feature = check(request)
                if feature is not None:
                    raise InvalidArgument(
                        _format_unsupported_error(feature, rule, engine),
                        code="engine_too_old",
                        feature=feature,
                        required_version=str(rule.since),
                        engine_version=engine.release,
                    )
            case Rewrite(translate=change):
                request = change(request)
            case Emulate():
                # Emulations run last, on the fully rewritten request.
                emulations.append(rule.action)
            case Ignore():
                pass
            case _:
                assert_never(rule.action)
    return AdaptedRequest(request, tuple(emulations))


def _format_unsupported_error(feature: str, rule: CompatRule, engine: EngineVersions) -> str:
    """Return an error message that states the required and the actual engine version."""
    needed = f"{feature} requires a container engine with API version {rule.since} or later"
    if not engine.is_podman:
        return f"{needed}; this node runs engine {engine.release} (API version {engine.negotiated_version})"
    or_podman = ""
    if rule.podman is not PODMAN_UNSUPPORTED:
        or_podman = ", or Podman {}.{}".format(*rule.podman)
    return f"{needed}{or_podman}; this node runs Podman {engine.release}"


# -- rule tables ---------------------------------------------------------------------------------------------
def _rule(
    description: str,
    since: str,
    request: str,
    action: Reject | Rewrite | Emulate | Ignore,
    *,
    podman: PodmanRelease = PODMAN_UNSUPPORTED,
) -> CompatRule:
    method, _, path = request.partition(" ")
    return CompatRule(description, ApiVersion.parse(since), method, path, action, podman)


_CREATE, _UPDATE = "POST /containers/create", "POST /containers/[^/]+/update"
_START, _STOP, _RESTART = (f"POST /containers/[^/]+/{verb}" for verb in ("start", "stop", "restart"))
_LOGS, _ATTACH = "GET /containers/[^/]+/logs", "POST /containers/[^/]+/attach"
_ATTACH_WEBSOCKET, _WAIT = "GET /containers/[^/]+/attach/ws", "POST /containers/[^/]+/wait"
_EXEC, _START_EXEC = "POST /containers/[^/]+/exec", "POST /exec/[^/]+/start"
_NETWORK, _CONNECT = "POST /networks/create", "POST /networks/.+/connect"
_PRUNE_VOLUMES = "POST /volumes/prune"
_IMAGES, _IMAGE, _IMPORT = "GET /images/json", "GET /images/.+/json", "POST /images/create"
_PRUNE_BUILDS = "POST /build/prune"

_SYSCTLS = change.detect_driver_option("com.docker.network.endpoint.sysctls")
_INTERFACE = change.detect_driver_option("com.docker.network.endpoint.ifname")
_RECURSIVE = change.detect_mount_option("BindOptions", "ReadOnlyForceRecursive")
_SUBPATH = change.detect_mount_option("VolumeOptions", "Subpath")
_TMPFS = change.detect_mount_option("TmpfsOptions", "Options")
_GATEWAY, _MAC = change.detect_endpoint_field("GwPriority"), change.detect_endpoint_field("MacAddress")
_PLATFORM, _PLATFORMS = change.detect_parameter("platform"), change.detect_parameter("platforms")

_NO_MANIFESTS = Ignore("older engines have no manifests to report")
_SIZE_SENT_ON_START = Ignore("the exec start request repeats the size")
_ALL_STREAMS = Ignore("all streams are attached, and clients request the streams that they use")
_BEST_EFFORT = Ignore("best effort, depending on kernel and runtime support")

OLD_ENGINE_RULES: tuple[CompatRule, ...] = (
    # Containers
    _rule("KernelMemory is ignored", "1.42", _CREATE, Rewrite(change.drop_kernel_memory)),
    _rule("KernelMemory is ignored", "1.42", _UPDATE, Rewrite(change.drop_kernel_memory)),
    _rule("mount options must match the mount type", "1.42", _CREATE, Reject(change.validate_mount_options)),
    _rule("BindOptions.CreateMountpoint", "1.42", _CREATE, Rewrite(change.convert_create_mountpoint)),
    _rule("ConsoleSize on container start", "1.42", _START, Emulate(emulate.apply_container_console_size)),
    _rule("ConsoleSize on exec create", "1.42", _EXEC, _SIZE_SENT_ON_START),
    _rule("ConsoleSize on exec start", "1.42", _START_EXEC, Emulate(emulate.apply_exec_console_size)),
    _rule(
        "Content-Type indicates stream multiplexing", "1.42", _LOGS, Emulate(emulate.set_stream_media_type)
    ),
    _rule(
        "Content-Type indicates stream multiplexing", "1.42", _ATTACH, Emulate(emulate.set_stream_media_type)
    ),
    _rule("stream selection", "1.42", _ATTACH_WEBSOCKET, _ALL_STREAMS),
    _rule("unknown wait conditions are rejected", "1.42", _WAIT, Reject(change.validate_wait_condition)),
    _rule("signal", "1.42", _STOP, Emulate(emulate.stop_with_signal)),
    _rule("signal", "1.42", _RESTART, Emulate(emulate.restart_with_signal)),
    _rule("Annotations", "1.43", _CREATE, Reject(change.detect_annotations), podman=(5, 1)),
    _rule("ReadOnlyForceRecursive", "1.44", _CREATE, Reject(_RECURSIVE)),
    _rule("ReadOnlyNonRecursive", "1.44", _CREATE, Rewrite(change.drop_read_only_non_recursive)),
    _rule("read-only bind mounts are recursive", "1.44", _CREATE, _BEST_EFFORT),
    _rule("StartInterval", "1.44", _CREATE, Reject(change.detect_start_interval)),
    _rule(
        "MacAddress with multiple networks",
        "1.44",
        _CREATE,
        Reject(change.detect_per_network_mac),
        podman=(4, 0),
    ),
    _rule("per-network MacAddress", "1.44", _CREATE, Rewrite(change.move_mac_address), podman=(4, 0)),
    _rule("VolumeOptions.Subpath", "1.45", _CREATE, Reject(_SUBPATH), podman=(6, 0)),
    _rule("TmpfsOptions.Options", "1.46", _CREATE, Reject(_TMPFS)),
    _rule("endpoint sysctls", "1.46", _CREATE, Reject(_SYSCTLS)),
    _rule("image mounts", "1.48", _CREATE, Reject(change.detect_image_mount)),
    _rule("GwPriority", "1.48", _CREATE, Reject(_GATEWAY)),
    _rule("endpoint interface name", "1.48", _CREATE, Reject(_INTERFACE)),
    _rule(
        "multiple networks", "1.44", _CREATE, Emulate(emulate.create_with_multiple_networks), podman=(4, 0)
    ),
    # Networks
    _rule(
        "names are unique regardless of CheckDuplicate", "1.44", _NETWORK, Rewrite(change.set_check_duplicate)
    ),
    _rule("EnableIPv4", "1.48", _NETWORK, Reject(change.detect_disabled_ipv4)),
    _rule("MacAddress", "1.44", _CONNECT, Reject(_MAC), podman=(4, 0)),
    _rule("endpoint sysctls", "1.46", _CONNECT, Reject(_SYSCTLS)),
    _rule("GwPriority", "1.48", _CONNECT, Reject(_GATEWAY)),
    _rule("endpoint interface name", "1.48", _CONNECT, Reject(_INTERFACE)),
    # Volumes
    _rule(
        "only anonymous volumes are pruned unless all is set",
        "1.42",
        _PRUNE_VOLUMES,
        Emulate(emulate.prune_anonymous_volumes),
        podman=(6, 0),
    ),
    # Images
    _rule("shared-size", "1.42", _IMAGES, Emulate(emulate.list_images_with_shared_size)),
    _rule("architecture on image import", "1.42", _IMPORT, Reject(change.detect_import_architecture)),
    _rule("platform on image push", "1.46", "POST /images/.+/push", Reject(_PLATFORM)),
    _rule("manifests on image list", "1.47", _IMAGES, _NO_MANIFESTS),
    _rule("manifests on image inspect", "1.48", _IMAGE, _NO_MANIFESTS),
    _rule("platform on image history", "1.48", "GET /images/.+/history", Reject(_PLATFORM)),
    _rule("platform on image save", "1.48", "GET /images/.+/get", Reject(_PLATFORM)),
    _rule("platform on multi-image save", "1.48", "GET /images/get", Reject(_PLATFORM)),
    _rule("platform on image load", "1.48", "POST /images/load", Reject(_PLATFORM)),
    _rule("platform on image inspect", "1.49", _IMAGE, Reject(_PLATFORM)),
    _rule("platforms on image remove", "1.50", "DELETE /images/.+", Reject(_PLATFORMS)),
    # System
    _rule("type", "1.42", "GET /system/df", Emulate(emulate.fetch_disk_usage)),
    _rule("reserved-space", "1.48", _PRUNE_BUILDS, Rewrite(change.rename_reserved_space)),
    _rule("max-used-space", "1.48", _PRUNE_BUILDS, Reject(change.detect_parameter("max-used-space"))),
    _rule("min-free-space", "1.48", _PRUNE_BUILDS, Reject(change.detect_parameter("min-free-space"))),
)
"""Features that an engine may lack.

Clients use them on any node, because `docker version` always reports the newest API version.
"""

OLD_CLIENT_RULES: tuple[CompatRule, ...] = (
    _rule("IpcMode defaults to shareable", "1.40", _CREATE, Rewrite(change.default_to_shareable_ipc)),
    _rule(
        "options for other mount types are ignored",
        "1.42",
        _CREATE,
        Rewrite(change.drop_mismatched_mount_options),
    ),
    _rule(
        "read-only bind mounts are not recursive",
        "1.44",
        _CREATE,
        Rewrite(change.set_read_only_non_recursive),
    ),
    _rule(
        "all unused volumes are pruned",
        "1.42",
        _PRUNE_VOLUMES,
        Rewrite(change.prune_all_volumes),
        podman=(6, 0),
    ),
)
"""Rewrites that preserve the semantics of older API versions on newer engines."""

PODMAN_RULES: tuple[CompatRule, ...] = (
    _rule(
        "build cache (Podman stores it as images)",
        "1.31",
        _PRUNE_BUILDS,
        Emulate(emulate.prune_empty_build_cache),
    ),
)
"""Features that all supported Docker versions have and Podman lacks."""

_JSON_BODY_PATHS = re.compile(
    r"/containers/(create|[^/]+/(update|exec))|/exec/[^/]+/start"
    r"|/networks/(create|.+/connect)"
)
"""Paths whose JSON body a rule may inspect. Other bodies are streamed, without a size limit."""


def should_parse_body(method: str, path: str) -> bool:
    """Return True if a rule may need the request's JSON body."""
    return method == "POST" and _JSON_BODY_PATHS.fullmatch(path) is not None
