"""Detection of variables that hold passwords, keys or tokens and must be redacted. No I/O."""

import re
from collections.abc import Callable, Iterable, Mapping
from urllib.parse import unquote

_SENSITIVE_NAME = re.compile("pass|secret|token|key|credential", re.IGNORECASE)
_URL_CREDENTIALS = re.compile(r"://(?=[^/@\s]*@)[^/@\s]*:([^/@\s]+)@")
"""Credentials in a URL, such as postgres://shop:swordfish@db."""


_MAX_SECRET_BYTES = 4096
"""Larger secrets are assumed not to be used as variable values."""
_MIN_MASKED_LENGTH = 4
"""Shorter values would match unrelated parts of a message."""
SecretPredicate = Callable[[str, str], bool]
"""Called with a variable's name and value."""


def is_likely_secret(name: str, value: str) -> bool:
    """Return True if a variable's name or value suggests a secret.

    DB_PASSWORD=swordfish
    URL=postgres://shop:swordfish@db
    """
    return bool(_SENSITIVE_NAME.search(name) or _URL_CREDENTIALS.search(value))


def find_passwords(environment: Iterable[str]) -> list[str]:
    """Return the likely passwords in these `NAME=VALUE` entries, longest first."""
    found: set[str] = set()
    for name, _, value in (entry.partition("=") for entry in environment):
        if _SENSITIVE_NAME.search(name) and not name.upper().endswith("_FILE"):
            found.add(value)
        for password in _URL_CREDENTIALS.findall(value):
            found |= {password, unquote(password)}
    return sorted((word for word in found if len(word) >= _MIN_MASKED_LENGTH), key=lambda w: (-len(w), w))


def make_secret_predicate(secrets: Iterable[bytes]) -> SecretPredicate:
    """Return a predicate like `is_likely_secret` that also matches the content of the given secrets."""
    # An empty secret would match every empty variable.
    secret_values = {data.strip() for data in secrets if len(data) <= _MAX_SECRET_BYTES} - {b""}
    return lambda name, value: is_likely_secret(name, value) or value.strip().encode() in secret_values


def mask_secret_values(text: str, variables: Mapping[str, str], is_secret: SecretPredicate) -> str:
    """Replace the values of secret variables in a message with `${NAME}`."""
    names = {
        form: name
        for name, value in variables.items()
        if is_secret(name, value)
        # Messages quote values, and build output splits them into lines.
        for form in (repr(value)[1:-1], *map(str.strip, value.splitlines()))
        if len(form) >= _MIN_MASKED_LENGTH
    }
    if not names:
        return text
    pattern = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
    return re.sub(pattern, lambda match: f"${{{names[match[0]]}}}", text)
