"""Makes the names of a project's objects valid on a swarm.

See also `shoal_common.api.stacks.compose_names`.
"""

from zlib import crc32

from msgspec.structs import replace

from shoal_common.api.services.hooks import get_hook_owner_name
from shoal_common.api.stacks.compose_names import MAX_NAME_LENGTH
from stack_specs.compose.model import Config, Model, Secret
from stack_specs.errors import FieldError

_MAX_FILE_NAME_LENGTH = 64
_MAX_SERVICE_NAME_LENGTH = MAX_NAME_LENGTH - 20
"""Leaves room for the suffix of a one-off container."""


def with_valid_names(model: Model) -> Model:
    """Rename the secrets and configs whose names a swarm rejects. Raises FieldError for a service's name."""
    for key in model.services:
        _check_service_name(model, key)
    return replace(
        model,
        secrets={key: _with_valid_name(secret) for key, secret in model.secrets.items()},
        configs={key: _with_valid_name(config) for key, config in model.configs.items()},
    )


def _with_valid_name[File: (Secret, Config)](item: File) -> File:
    """Containers see the file under its key, so its name only has to be distinct."""
    if item.external or (len(item.name) <= _MAX_FILE_NAME_LENGTH and item.name[-1:].isalnum()):
        return item
    return replace(item, name=f"{item.name[: _MAX_FILE_NAME_LENGTH - 9]}-{crc32(item.name.encode()):08x}")


def _check_service_name(model: Model, key: str) -> None:
    path = ("services", key)
    if len(f"{model.name}_{key}") > _MAX_SERVICE_NAME_LENGTH:
        problem = f"the project and service names exceed {_MAX_SERVICE_NAME_LENGTH} characters together"
        raise FieldError(path, problem, "shorten one of them")
    if get_hook_owner_name(key) != key:
        raise FieldError(path, "this suffix is reserved for pre-start hooks", "rename the service")
    other, _, number = key.rpartition(".")
    if number.isdecimal() and (service := model.services.get(other)) is not None:
        replicas = (service.deploy and service.deploy.replicas) or service.scale or 1
        if 1 <= int(number) <= replicas:
            raise FieldError(
                path, f"replica {number} of {other} has the same name", "rename one of the services"
            )
