"""Variable interpolation for Compose file values.

    $NAME, ${NAME}      the value, or an empty string
    ${NAME:-default}    the default if the variable is unset or empty
    ${NAME:+other}      the alternative if the variable is set and not empty
    ${NAME:?reason}     an error if the variable is unset or empty
    $$                  a literal dollar sign

Without the colon, an empty variable counts as set. Expressions can be nested, as in
${HOST:-${NAME:-localhost}}. Stack files use the legacy rules in `stack_specs.syntax.interpolate`.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

from stack_specs.errors import FieldError, KeyPath, format_key_path
from stack_specs.syntax.limits import SizeLimitError
from stack_specs.syntax.yaml_scalars import Value

Lookup = Callable[[str], str | None]
"""Returns a variable's value, or None if it is unset."""

_DOLLAR = re.compile(r"\$(?:(?P<escaped>\$)|(?P<name>[A-Za-z_][A-Za-z0-9_]*)|(?P<brace>\{))")
"""The start of an expression. Any other dollar sign is literal."""
_BRACED = re.compile(r"(?P<name>[A-Za-z_][A-Za-z0-9_]*)(?:(?P<colon>:?)(?P<operator>[-+?])(?P<operand>.*))?")
"""The content of ${...}."""
_MAX_EXCERPT_LENGTH = 80
"""Maximum number of input characters quoted in an error."""
_MAX_NESTING_DEPTH = 50


class InterpolationError(ValueError):
    """A required variable is unset, or an expression is malformed."""

    def __init__(self, problem: str, remedy: str) -> None:
        super().__init__(f"{problem}; {remedy}")
        self.problem, self.remedy = problem, remedy


class UnsetVariables(NamedTuple):
    """Collects the uses of variables that are unset and have no default."""

    locations: dict[str, list[str]]

    def add(self, name: str, path: KeyPath) -> None:
        """Record that the unset variable `name` is referenced at a key path."""
        self.locations.setdefault(name, []).append(format_key_path(path))

    def add_in_file(self, file: str, variable: str, name: str) -> None:
        """Record that `variable` in an env file references the unset variable `name`.

        Duplicates are ignored, because services can share a file.
        """
        locations, location = self.locations.setdefault(name, []), f"{variable} of {file}"
        if location not in locations:
            locations.append(location)

    def format_warnings(self) -> list[str]:
        """Return one warning per variable. The cause is often an unescaped `$` in a password hash."""
        return [self._format_warning(name, locations) for name, locations in self.locations.items()]

    def _format_warning(self, name: str, locations: list[str]) -> str:
        more = f" and {len(locations) - 1} more" if len(locations) > 1 else ""
        return (
            f"variable {name} is not set, defaulting to an empty string in {locations[0]}{more}. Set it, "
            f"use ${{{name}-}} to allow an empty value, or use $${name} for a literal dollar sign"
        )


def interpolate(value: Value, env: Mapping[str, str], unset: UnsetVariables, path: KeyPath = ()) -> Value:
    """Expand variables recursively in values, but not in keys. Raises FieldError."""
    match value:
        case str() if "$" in value:
            try:
                return substitute(value, env.get, lambda name: unset.add(name, path))
            except (InterpolationError, SizeLimitError) as error:
                raise FieldError(path, error.problem, error.remedy) from error
        case list():
            return [interpolate(item, env, unset, (*path, index)) for index, item in enumerate(value)]
        case dict():
            return {key: interpolate(item, env, unset, (*path, key)) for key, item in value.items()}
        case _:
            return value


def substitute(text: str, lookup: Lookup, warn: Callable[[str], None], depth: int = 0) -> str:
    """Expand the variables in a string, calling `warn` with the name of each unset one."""
    if depth > _MAX_NESTING_DEPTH:
        raise InterpolationError(
            f"default values are nested more than {_MAX_NESTING_DEPTH} levels deep",
            "reduce the nesting depth",
        )
    replaced: list[str] = []
    end = 0
    while dollar := _DOLLAR.search(text, end):
        replaced.append(text[end : dollar.start()])
        end = dollar.end()
        if dollar["escaped"]:
            replaced.append("$")
        elif dollar["name"]:
            replaced.append(_expand_name(dollar["name"], lookup, warn))
        else:
            # A default can contain braces: ${LIMITS:-{"cpus": 2}}.
            end = _find_closing_brace(text, end)
            braced = _BRACED.fullmatch(text, dollar.end(), end - 1)
            if braced is None:
                raise _make_syntax_error(text)
            replaced.append(_expand_braced(braced, lookup, warn, depth))
    return "".join(replaced) + text[end:]


class VariableUse(NamedTuple):
    name: str
    operator: str = ""
    """`-`, `+`, `?` or empty."""
    operand: str = ""


def iter_variable_uses(value: Value, depth: int = 0) -> Iterator[VariableUse]:
    """Yield the expressions in a value, including nested ones. Raises InterpolationError."""
    if isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from iter_variable_uses(item)
    end = 0
    while isinstance(value, str) and (dollar := _DOLLAR.search(value, end)):
        end = dollar.end()
        if dollar["name"]:
            yield VariableUse(dollar["name"])
        elif dollar["brace"]:
            end = _find_closing_brace(value, end)
            braced = _BRACED.fullmatch(value, dollar.end(), end - 1)
            if braced is None or depth > _MAX_NESTING_DEPTH:
                raise _make_syntax_error(value)
            yield VariableUse(braced["name"], braced["operator"] or "", braced["operand"] or "")
            yield from iter_variable_uses(braced["operand"], depth + 1)


def _expand_name(name: str, lookup: Lookup, warn: Callable[[str], None]) -> str:
    """Return a variable's value, or warn and return "" if it is unset."""
    value = lookup(name)
    if value is None:
        warn(name)
    return value or ""


def _expand_braced(variable: re.Match[str], lookup: Lookup, warn: Callable[[str], None], depth: int) -> str:
    """Expand a ${...} expression."""
    name, operator = variable["name"], variable["operator"]
    if operator is None:
        return _expand_name(name, lookup, warn)
    value = lookup(name)
    has_value = bool(value) if variable["colon"] else value is not None
    # `+` uses its operand if the variable is set; `-` and `?` use theirs if it is not.
    if has_value != (operator == "+"):
        return value or ""
    operand = substitute(variable["operand"], lookup, warn, depth + 1)
    if operator == "?":
        reason = f": {operand}" if operand else ""
        raise InterpolationError(
            f"required variable {name} is missing a value{reason}",
            f"set {name} in .env or in the environment",
        )
    return operand


def _find_closing_brace(text: str, start: int) -> int:
    """Return the offset just past the brace that matches the one before `start`."""
    open_braces = 1
    for position in range(start, len(text)):
        open_braces += {"{": 1, "}": -1}.get(text[position], 0)
        if not open_braces:
            return position + 1
    raise _make_syntax_error(text)


def _make_syntax_error(text: str) -> InterpolationError:
    """Build the error for a malformed ${...} expression."""
    excerpt = text if len(text) <= _MAX_EXCERPT_LENGTH else f"{text[:_MAX_EXCERPT_LENGTH]}..."
    return InterpolationError(
        f"invalid interpolation format: {excerpt!r}", "use ${NAME}, or $$ for a literal dollar sign"
    )
