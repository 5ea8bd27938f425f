"""The API requests that stack files and Compose projects are converted to.

These types are part of a deployment's manifest, so this module must not import the file loaders.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal_common.api.values import wire_name
from shoal_common.text.suggestion import Suggestion
from stack_specs.errors import StackError

FILES_IN_PLACE_LABEL = "io.shoal.files-in-place"


class Request(msgspec.Struct, frozen=True, kw_only=True, rename=wire_name):
    """Request to create an object, or to update it if the name exists."""

    name: str
    body: dict[str, Any]


class NetworkRequest(Request, frozen=True, kw_only=True):
    """Request to create a network. Existing networks are not updated."""


class FileRequest(Request, frozen=True, kw_only=True):
    """Request to create a secret or config. The body contains the data in base64."""

    rotate: bool = False
    """True if the data of an existing object with this name may be replaced."""


class SecretRequest(FileRequest, frozen=True, kw_only=True):
    """Request to create a secret."""


class ConfigRequest(FileRequest, frozen=True, kw_only=True):
    """Request to create a config."""


class ServiceRequest(Request, frozen=True, kw_only=True):
    """Request to create or update a service.

    The body references secrets and configs by name. `bind_ids` adds their IDs.
    """

    stack_name: str = msgspec.field(name="Key")
    """The service's key in the stack file."""
    image: str
    """Image as written in the file. Compared with an existing service's com.docker.stack.image label."""
    extensions: Mapping[str, Any] = {}
    """The service's `x-shoal` options, including stack-qualified dependency names and published port
    addresses.
    """
    file: str = ""
    """Stack file that defines the service."""
    line: int | None = None
    """Line of the service definition in `file`."""
    awaited_by: tuple[str, ...] = ()
    """For a job, the keys of the services whose changes make it run again. See `reruns`."""
    always_pull: bool = False
    """True if the image's tag is resolved again even if it is unchanged, for Compose's `pull_policy`."""
    omits_restart: bool = False
    """True if a Compose file sets no restart policy, so that the one in the body is only a default."""
    omits_files_in_place: bool = False
    """True if the option `files_in_place` is only a default, which the planner may remove."""
    lan_ips: Mapping[str, str] = {}
    lan_macs: Mapping[str, str] = {}
    """By network name, the addresses that apply only if that is a macvlan network."""
    lans: tuple[str, ...] = ()
    """The names of the service's macvlan networks. Set by the planner."""

    @property
    def registry_images(self) -> tuple[str, ...]:
        """The images that may need a login: those of the hooks, and the service's own unless it is built."""
        is_from_nodes = self.extensions.get("image_from") == "nodes"
        return (*self.hook_images, *(() if is_from_nodes else (self.image,)))

    @property
    def hook_images(self) -> list[str]:
        """The images that pre-start hooks use instead of the service's."""
        option = self.extensions.get("pre_start")
        hooks = option if isinstance(option, list) else [option]
        return [str(hook["image"]) for hook in hooks if isinstance(hook, Mapping) and hook.get("image")]


def with_in_place_default(request: ServiceRequest) -> ServiceRequest:
    """Let edits of mounted files reach the running container, unless the user has chosen what happens."""
    labels = request.body.get("Labels") or {}
    if request.extensions.keys() & {"files_in_place", "files-in-place"} or FILES_IN_PLACE_LABEL in labels:
        return request
    extensions = {**request.extensions, "files_in_place": True}
    return msgspec.structs.replace(request, extensions=extensions, omits_files_in_place=True)


class StackRequests(msgspec.Struct, frozen=True, kw_only=True, rename=wire_name):
    """All API requests for a stack, in send order."""

    external_networks: tuple[str, ...] = ()
    """Swarm-scoped networks that must already exist."""
    networks: tuple[NetworkRequest, ...] = ()
    secrets: tuple[SecretRequest, ...] = ()
    configs: tuple[ConfigRequest, ...] = ()
    services: tuple[ServiceRequest, ...] = ()
    warnings: tuple[str, ...] = ()
    """User-facing warnings, in Docker's format."""


class MissingReferenceError(StackError):
    """A service references a secret or config that does not exist."""

    def __init__(self, service: ServiceRequest, kind: str, name: str, *, hidden_in: str = "") -> None:
        """`hidden_in` is a stack that already uses the object, which therefore exists outside the team."""
        problem = f"{kind} not found: {name}"
        remedy = f"create it first with `{Suggestion(f'{kind} create', name, 'FILE')}`"
        if hidden_in:
            problem = f"{kind} {name} is not in your stacks"
            remedy = f"have it granted to your team with `{Suggestion('team grant TEAM', hidden_in)}`"
        super().__init__(
            file=service.file,
            line=service.line,
            path=("services", service.stack_name),
            problem=problem,
            remedy=remedy,
        )
        self.service, self.kind, self.name = service, kind, name


def bind_ids(
    service: ServiceRequest, secret_ids: Mapping[str, str], config_ids: Mapping[str, str]
) -> dict[str, Any]:
    """Return a copy of the service body with secret and config IDs filled in from the name-to-ID mappings."""

    def look_up(kind: str, name: str) -> str:
        ids = secret_ids if kind == "secret" else config_ids
        if name not in ids:
            raise MissingReferenceError(service, kind, name)
        return ids[name]

    body = copy_body(service)
    container = (body.get("TaskTemplate") or {}).get("ContainerSpec") or {}
    for kind in ("Secret", "Config"):
        for reference in container.get(f"{kind}s") or ():
            reference[f"{kind}ID"] = look_up(kind.lower(), str(reference[f"{kind}Name"]))
    credentials = (container.get("Privileges") or {}).get("CredentialSpec") or {}
    if credentials.get("Config"):
        credentials["Config"] = look_up("config", str(credentials["Config"]))
    return body


def copy_body(request: Request) -> dict[str, Any]:
    """Return a deep copy of a request's body. This is several times faster than `copy.deepcopy`."""
    body: dict[str, Any] = msgspec.to_builtins(request.body)
    return body
