"""Admission of secrets as environment variables, from the service's side and from the secret's. Pure."""

import re
from collections.abc import Iterator

from manager.store.secret_history import get_version_data
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import ConflictingFields, InvalidArgument, InvalidValue
from shoal_common.api.objects import Secret, Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.secret_variables import decode_variable, find_variable_secret
from shoal_common.api.services.sidecars import is_one_off
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind

_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]*")


def check_secret_variables(snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions) -> None:
    """Validate the option against a spec whose secrets already have their versions."""
    if not extensions.secret_env:
        return
    container = spec.task_template.container
    own = {entry.partition("=")[0] for entry in container.env}
    for variable, name in extensions.secret_env.items():
        if not _VARIABLE_NAME.fullmatch(variable):
            raise InvalidValue(f"secret-env: invalid variable name {variable!r}", "SecretEnv", variable)
        if variable in own and not is_one_off(spec):  # a command's --env overrides the secret
            raise ConflictingFields(
                f"secret-env: service {spec.name} also sets {variable} in its environment. Remove it there",
                ["SecretEnv", "TaskTemplate.ContainerSpec.Env"],
            )
        if (reference := find_variable_secret(container.secrets, name)) is None:
            # The message omits the name, in case someone has entered the value in its place.
            raise InvalidValue(
                f"secret-env: {variable} must name one of the secrets of service {spec.name}. Add the "
                "secret to the service, or remove the variable",
                "SecretEnv",
                variable,
            )
        if (secret := snapshot.secrets.get(reference.secret_id)) is not None:
            data = get_version_data(snapshot, secret, reference.data_version)
            _check_data(secret, data or b"", variable, spec.name)


def check_variable_users(snapshot: Snapshot, secret: Secret) -> None:
    """Reject new data that a service could not get as a variable."""
    for _, service in sorted(snapshot.users_of(Kind.SECRET, secret.id).items()):
        for variable, name in service.extensions.secret_env.items():
            reference = find_variable_secret(service.spec.task_template.container.secrets, name)
            if reference is not None and reference.secret_id == secret.id:
                _check_data(secret, secret.spec.data, variable, service.spec.name)


def warn_no_hot_reload(service: Service) -> Iterator[str]:
    if service.extensions.secret_env and service.extensions.files_in_place not in ((), ("NONE",)):
        yield (
            f"service {service.spec.name}: files-in-place has no effect with secret-env, because a variable "
            "changes only in a new task"
        )


def _check_data(secret: Secret, data: bytes, variable: str, service: str) -> None:
    try:
        decode_variable(variable, data)
    except ValueError as error:
        raise InvalidArgument(
            f"secret-env: invalid secret {secret.spec.name} for service {service}: {error}",
            code="invalid_secret_data",
            secret=secret.spec.name,
        ) from error
