"""Checks that a manifest has the structure that the planner relies on.

Any API client can send a manifest. The managers validate the full specs later, in the dry run.
"""

import re
from collections import Counter
from typing import Any

import msgspec

from shoal.deploy.manifest import Manifest
from shoal.deploy.planner.api import PlanError
from shoal_common.api.services.spec_size import MAX_SPEC_BYTES, explain_spec_size
from shoal_common.api.specs import ServiceSpec
from stack_specs.conversion.requests import Request
from stack_specs.errors import FieldError
from stack_specs.names import NAMESPACE_LABEL

_BASE64 = re.compile(r"[A-Za-z0-9+/_=-]*")


class _Shape(msgspec.Struct, kw_only=True, rename="pascal"):
    pass


class _Object(_Shape, kw_only=True):
    name: str
    labels: dict[str, str]


class _Pool(_Shape, kw_only=True):
    subnet: str | None = None


class _Ipam(_Shape, kw_only=True):
    config: list[_Pool] | None = None


class _Network(_Object, kw_only=True):
    driver: str
    options: dict[str, str] | None = None
    ipam: _Ipam | None = msgspec.field(default=None, name="IPAM")


class _SecretReference(_Shape, kw_only=True):
    secret_name: str


class _ConfigReference(_Shape, kw_only=True):
    config_name: str


class _VolumeOptions(_Shape, kw_only=True):
    labels: dict[str, str] | None = None
    driver_config: dict[str, Any] | None = None


class _Mount(_Shape, kw_only=True):
    source: str | None = None
    volume_options: _VolumeOptions | None = None


class _Privileges(_Shape, kw_only=True):
    credential_spec: dict[str, str | None] | None = None


class _Container(_Shape, kw_only=True):
    image: str
    secrets: list[_SecretReference] | None = None
    configs: list[_ConfigReference] | None = None
    mounts: list[_Mount] | None = None
    privileges: _Privileges | None = None


class _Attachment(_Shape, kw_only=True):
    target: str
    aliases: list[str] | None = None


class _Placement(_Shape, kw_only=True):
    constraints: list[str] | None = None


class _Resources(_Shape, kw_only=True):
    limits: dict[str, int | None] | None = None
    reservations: dict[str, Any] | None = None


class _Task(_Shape, kw_only=True):
    container_spec: _Container
    networks: list[_Attachment] | None = None
    placement: _Placement = msgspec.field(default_factory=_Placement)
    resources: _Resources = msgspec.field(default_factory=_Resources)


class _Endpoint(_Shape, kw_only=True):
    ports: list[dict[str, Any]] | None = None


class _Service(_Object, kw_only=True):
    task_template: _Task
    mode: dict[str, dict[str, int | None] | None] | None = None
    endpoint_spec: _Endpoint | None = None


def validate_manifest(manifest: Manifest) -> None:
    """Raise PlanError if the manifest is malformed."""
    objects = manifest.objects
    for kind, requests, shape in (
        ("network", objects.networks, _Network),
        ("secret", objects.secrets, _Object),
        ("config", objects.configs, _Object),
        ("service", objects.services, _Service),
    ):
        for request in requests:
            if problem := _find_problem(manifest.stack, request, shape):
                raise _invalid(f"{kind} {request.name}: {problem}")
    for name, spec in manifest.restarted.items():
        problem = "a restart has no other services" if objects.services else ""
        if problem := problem or _find_problem(manifest.stack, Request(name=name, body=spec), _Service):
            raise _invalid(f"service {name}: {problem}")
    for names in ([s.name for s in objects.services], [s.stack_name for s in objects.services]):
        for name, count in Counter(names).items():
            if count > 1:
                raise _invalid(f"service {name} is defined more than once")
    for key, auth in manifest.registry_auth.items():
        # The value is sent to the engine as a header.
        if not _BASE64.fullmatch(auth):
            raise _invalid(f"the registry credentials of service {key} are not base64-encoded")
    for source in manifest.data.sources:
        if not source.services:
            raise _invalid(f"no service mounts {source.name}")


def check_service_sizes(manifest: Manifest) -> None:
    """Raise FieldError for a selected service that the managers would reject for its size.

    Planning copies each spec several times, so this comes first.
    """
    only = manifest.policies.only
    for request in manifest.objects.services:
        if (only is None or request.stack_name in only) and _is_too_large(request.body):
            key, message = explain_spec_size(request.body)
            raise FieldError(("services", request.stack_name, *([key] if key else ())), message)


def _is_too_large(body: dict[str, Any]) -> bool:
    if len(msgspec.json.encode(body)) <= MAX_SPEC_BYTES:
        return False
    try:
        # As the managers measure it, without default values.
        return len(msgspec.msgpack.encode(msgspec.convert(body, ServiceSpec))) > MAX_SPEC_BYTES
    except msgspec.ValidationError, OverflowError:
        return False  # the dry run decides


def _find_problem(stack: str, request: Request, shape: type[_Object]) -> str:
    try:
        body = msgspec.convert(request.body, shape)
    except msgspec.ValidationError as error:
        return str(error)
    if body.name != request.name:
        return f"the body has a different name ({body.name})"
    if body.labels.get(NAMESPACE_LABEL) != stack:
        return f"the label {NAMESPACE_LABEL} must be {stack}"
    return ""


def _invalid(problem: str) -> PlanError:
    return PlanError(f"invalid manifest: {problem}", code="invalid_manifest")
