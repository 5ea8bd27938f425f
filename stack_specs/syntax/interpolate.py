"""Docker-compatible variable interpolation for stack file values. Keys are not interpolated.

    $NAME, ${NAME}, ${NAME:-default}, ${NAME?error}, $$

Interpolated values are cast where a number or boolean is expected. Docker's quirks are reproduced exactly,
because existing files rely on them:

- Operators also apply without braces: "$HOST-db" is "db" if HOST is unset.
- A default ends at the first closing brace and is not itself interpolated.
- A hyphen in an error message starts a default: ${TAG?set-me} is "me".
- An error is discarded if a later variable in the same value is set.
- An unset variable expands to an empty string.

Unlike Docker, Shoal warns about the last three cases (once per unset variable).
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from stack_specs.errors import FieldError, KeyPath, format_key_path
from stack_specs.syntax.limits import SizeLimitError
from stack_specs.syntax.yaml_scalars import Value

_REFERENCE = r"[_A-Za-z][_A-Za-z0-9]*(?::?[-?][^}]*)?"
"""A variable name with an optional operator and operand."""
_VARIABLE = re.compile(
    rf"\$(?:(?P<escaped>\$)|(?P<named>{_REFERENCE})|\{{(?P<braced>{_REFERENCE})\}}"
    rf"|(?P<invalid>(?:\{{[_A-Za-z][_A-Za-z0-9]*:?[-?][^}}]*)?))"
)
"""Any `$` expression, including invalid ones. An operand without its closing brace takes the rest."""
_INTEGER = re.compile(r"[-+]?[0-9]+")
_FLOAT = re.compile(r"[-+]?(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]+)?")

Cast = Callable[[str], Value]
"""Converts a string or raises ValueError."""


class _Replacement(NamedTuple):
    """The result of expanding one variable."""

    text: str
    error: str | None
    unset_name: str = ""
    """The variable's name if it is unset and has no default."""
    is_required: bool = False
    """Whether the error is a missing required variable rather than invalid syntax."""


def interpolate(
    content: Mapping[str, Value], env: Mapping[str, str], warnings: list[str]
) -> dict[str, Value]:
    """Return the mapping with all variables expanded, appending any warnings to `warnings`."""
    interpolator = _Interpolator(env, warnings)
    replaced = {key: interpolator.interpolate_value(value, (key,)) for key, value in content.items()}
    warnings += map(_format_unset_warning, interpolator.unset, interpolator.unset.values(), strict=False)
    return replaced


def _format_unset_warning(name: str, paths: Sequence[str]) -> str:
    """Format the warning for an unset variable, often caused by an unescaped `$` in a password hash."""
    first, *others = paths
    more = f" and {len(others)} more" if others else ""
    return (
        f"variable {name} is not set, defaulting to an empty string in {first}{more}. Set it, use "
        f"${{{name}-}} to allow an empty value, or use $${name} for a literal dollar sign"
    )


class _Interpolator:
    """Expands the variables of one file."""

    def __init__(self, env: Mapping[str, str], warnings: list[str]) -> None:
        self._env, self._warnings = env, warnings
        self.unset: dict[str, list[str]] = {}
        """Key paths that use each variable that is unset and has no default."""

    def interpolate_value(self, value: Value, path: KeyPath) -> Value:
        """Expand variables recursively."""
        match value:
            case str():
                try:
                    return self._interpolate_string(value, path) if "$" in value else value
                except SizeLimitError as error:
                    raise FieldError(path, error.problem, error.remedy) from error
            case list():
                return [self.interpolate_value(item, (*path, index)) for index, item in enumerate(value)]
            case dict():
                return {key: self.interpolate_value(item, (*path, key)) for key, item in value.items()}
            case _:
                return value

    def _interpolate_string(self, template: str, path: KeyPath) -> Value:
        """Expand the variables in a string and cast the result."""
        parts: list[str] = []
        error: str | None = None
        is_required = False
        end = 0
        for reference in _VARIABLE.finditer(template):
            replacement = substitute(reference, self._env, template)
            # $$ is not a variable, so it does not discard a pending error.
            if reference["escaped"] is None:
                # As in Docker, a variable that is set discards the previous variable's error.
                if error is not None and replacement.error is None:
                    self._warnings.append(f"{format_key_path(path)}: {error}")
                error, is_required = replacement.error, replacement.is_required
            if warning := _check_hyphen_in_message(reference, replacement.text):
                self._warnings.append(f"{format_key_path(path)}: {warning}")
            # Collect the paths to emit one warning per variable.
            if replacement.unset_name:
                self.unset.setdefault(replacement.unset_name, []).append(format_key_path(path))
            parts += (template[end : reference.start()], replacement.text)
            end = reference.end()
        if error is not None:
            remedy = "use $$ for a literal dollar sign"
            if is_required:
                remedy = "set the variable in the environment"
            raise FieldError(path, error, remedy)
        result = "".join(parts) + template[end:]
        # As in Docker, only strings changed by interpolation are cast.
        if result == template:
            return result
        return _cast(result, path)


# -- single variables ----------------------------------------------------------------------------------------
def substitute(reference: re.Match[str], env: Mapping[str, str], template: str) -> _Replacement:
    """Expand one variable. Default operators take precedence over error operators, wherever they appear.

    $NAME, ${NAME}      the value, or an empty string
    ${NAME:-default}    the default if the variable is unset or empty
    ${NAME-default}     the default if the variable is unset
    ${NAME:?error}      an error if the variable is unset or empty
    ${NAME?error}       an error if the variable is unset
    $$                  a literal dollar sign
    """
    if reference["escaped"] is not None:
        return _Replacement("$", None)
    expression = reference["named"] or reference["braced"]
    if not expression:
        return _Replacement("", f"invalid interpolation format: {template!r}")
    # Docker matches `-` first, even inside an error message: ${TAG?set-me} is always "me".
    for operator, handler in _OPERATORS:
        name, has_operator, operand = expression.partition(operator)
        if has_operator:
            return handler(env.get(name), name, operand)
    if expression in env:
        return _Replacement(env[expression], None)
    return _Replacement("", None, unset_name=expression)


def _check_hyphen_in_message(reference: re.Match[str], result: str) -> str:
    """Return a warning if a hyphen in ${NAME?message} causes the variable to be ignored, else ""."""
    match = re.fullmatch(r"(\w+):?\?.*-.*", reference["named"] or reference["braced"] or "", re.DOTALL)
    if match is None:
        return ""
    return (
        f"{reference[0]} always expands to {result!r}, regardless of {match[1]}: like Docker, Shoal treats "
        "text after a hyphen as a default value. Remove the hyphen from the message"
    )


def _default_if_empty(value: str | None, _: str, default: str) -> _Replacement:
    """${NAME:-default}"""
    return _Replacement(value or default, None)


def _default_if_unset(value: str | None, _: str, default: str) -> _Replacement:
    """${NAME-default}"""
    return _Replacement(value if value is not None else default, None)


def _require_non_empty(value: str | None, name: str, error: str) -> _Replacement:
    """${NAME:?error}"""
    return _require_set(value or None, name, error)


def _require_set(value: str | None, name: str, error: str) -> _Replacement:
    """${NAME?error}"""
    if value is None:
        return _Replacement("", f"required variable {name} is missing a value: {error}", is_required=True)
    return _Replacement(value, None)


_OPERATORS: tuple[tuple[str, Callable[[str | None, str, str], _Replacement]], ...] = (
    (":-", _default_if_empty),
    ("-", _default_if_unset),
    (":?", _require_non_empty),
    ("?", _require_set),
)
"""In Docker's order of precedence."""


# -- type casts ----------------------------------------------------------------------------------------------
def _to_int(text: str) -> Value:
    if not _INTEGER.fullmatch(text):
        raise ValueError(f"expected an integer, got {text!r}")
    return int(text)


def _to_float(text: str) -> Value:
    if not _FLOAT.fullmatch(text):
        raise ValueError(f"expected a number, got {text!r}")
    return float(text)


def _to_bool(text: str) -> Value:
    lowered = text.lower()
    if lowered in ("y", "yes", "true", "on"):
        return True
    if lowered in ("n", "no", "false", "off"):
        return False
    raise ValueError(f"expected true or false, got {text!r}")


_CASTS: Mapping[tuple[str, ...], Cast] = {
    ("services", "*", "configs", "[]", "mode"): _to_int,
    ("services", "*", "secrets", "[]", "mode"): _to_int,
    ("services", "*", "healthcheck", "retries"): _to_int,
    ("services", "*", "healthcheck", "disable"): _to_bool,
    ("services", "*", "deploy", "replicas"): _to_int,
    ("services", "*", "deploy", "update_config", "parallelism"): _to_int,
    ("services", "*", "deploy", "update_config", "max_failure_ratio"): _to_float,
    ("services", "*", "deploy", "rollback_config", "parallelism"): _to_int,
    ("services", "*", "deploy", "rollback_config", "max_failure_ratio"): _to_float,
    ("services", "*", "deploy", "restart_policy", "max_attempts"): _to_int,
    ("services", "*", "deploy", "placement", "max_replicas_per_node"): _to_int,
    ("services", "*", "ports", "[]", "target"): _to_int,
    ("services", "*", "ports", "[]", "published"): _to_int,
    ("services", "*", "ulimits", "*"): _to_int,
    ("services", "*", "ulimits", "*", "hard"): _to_int,
    ("services", "*", "ulimits", "*", "soft"): _to_int,
    ("services", "*", "oom_score_adj"): _to_int,
    ("services", "*", "privileged"): _to_bool,
    ("services", "*", "read_only"): _to_bool,
    ("services", "*", "stdin_open"): _to_bool,
    ("services", "*", "tty"): _to_bool,
    ("services", "*", "volumes", "[]", "read_only"): _to_bool,
    ("services", "*", "volumes", "[]", "volume", "nocopy"): _to_bool,
    ("services", "*", "volumes", "[]", "bind", "create_host_path"): _to_bool,
    ("networks", "*", "external"): _to_bool,
    ("networks", "*", "internal"): _to_bool,
    ("networks", "*", "attachable"): _to_bool,
    ("networks", "*", "enable_ipv6"): _to_bool,
    ("volumes", "*", "external"): _to_bool,
    ("secrets", "*", "external"): _to_bool,
    ("configs", "*", "external"): _to_bool,
}
"""Casts applied after interpolation, by key path pattern."""


def _cast(text: str, path: KeyPath) -> Value:
    """Cast an interpolated value if its key path expects a number or boolean.

    Docker matches on the dot-joined path, so no casts apply to a service with a dot in its name.
    """
    parts = ".".join("[]" if isinstance(key, int) else key for key in path).split(".")
    for pattern, cast in _CASTS.items():
        if not _matches(parts, pattern):
            continue
        try:
            return cast(text)
        except ValueError as error:
            problem = f"{error} after variable substitution"
            raise FieldError(path, problem, "check the variable's value") from error
    return text


def _matches(parts: Sequence[str], pattern: Sequence[str]) -> bool:
    if len(parts) != len(pattern):
        return False
    return all(expected in ("*", part) for expected, part in zip(pattern, parts, strict=True))
