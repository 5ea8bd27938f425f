"""Secrets that a task gets as environment variables. Pure.

The option maps a variable to one of the service's own secrets, so versions, rollbacks and access rules are
those of any secret. Only the node reads the value, as it creates the container.
"""

from collections.abc import Iterable

from shoal_common.api.secret_references import SecretReference

SECRET_VARIABLES_LABEL = "shoal.secret-variables"
"""Container label with the comma-separated names of the variables that the API must mask."""
_MAX_ENTRY_BYTES = 128 * 1024 - 1
"""The kernel's limit on NAME=VALUE."""


def find_variable_secret(secrets: Iterable[SecretReference], name: str) -> SecretReference | None:
    """Return the secret with this target or name. A stack file knows only the target, which has no prefix."""
    by_name = None
    for secret in secrets:
        if secret.file is not None and secret.file.name in (name, f"/run/secrets/{name}"):
            return secret
        if secret.secret_name == name:
            by_name = secret
    return by_name


def decode_variable(variable: str, data: bytes) -> str:
    """Return a variable's value. Raises ValueError, whose message has none of the data.

    Final newlines are dropped, as by the `$(cat FILE)` of an image that reads the same secret as a file.
    """
    data = data.rstrip(b"\n")
    if b"\0" in data:
        raise ValueError(
            f"variable {variable} cannot contain a null byte. Encode the value, or read the file"
        )
    if len(variable) + 1 + len(data) > _MAX_ENTRY_BYTES:
        raise ValueError(f"variable {variable} must be smaller than 128 KiB. Read the file instead")
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise ValueError(
            f"variable {variable} must be UTF-8 text. Encode the value, or read the file"
        ) from None
