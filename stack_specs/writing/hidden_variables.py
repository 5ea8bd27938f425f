"""Hides the values of variables in API responses, for viewers and read-only consoles. No I/O.

Variables are found by their shape, so that a new route with a spec or a diff is covered too. Unlike `redact`,
this does not guess which values are sensitive.
"""

import re
from typing import Any

from shoal_common.api.stacks.variables import HIDDEN_VALUE
lazy from stack_specs.errors import StackError
lazy from stack_specs.syntax.document import decode, parse_nodes
lazy from stack_specs.syntax.yaml_scalars import Timestamp, Value
lazy from stack_specs.writing.render import dump_yaml

Json = Any
_FILE_HEADER = "# Read-only copy, without comments or the values of variables.\n"
_VARIABLE_PATH = re.compile(r"(^|\.)Env($|[.\[])")
_REFERENCE = re.compile(r"\$\{\w+\}")
_SECTIONS = frozenset({"services", "networks", "volumes", "secrets", "configs", "models"})
"""The top-level keys whose entries the user names."""


def may_have_values(body: bytes) -> bool:
    """Return False if `hide_values` would leave an encoded response unchanged."""
    return b"Env" in body or b'"Variables"' in body


def hide_values(response: Json) -> None:
    """Replace the values in the specs, containers, diffs and stack file of a decoded response, in place."""
    if isinstance(response, dict) and {"Text", "Variables"} <= response.keys():
        _hide_in_stored_file(response)
    _hide_in_specs(response)


def _hide_in_specs(item: Json) -> None:
    if isinstance(item, dict):
        if isinstance(item.get("Env"), list):
            item["Env"] = [_hide_assignment(entry) for entry in item["Env"]]
        if "After" in item and _VARIABLE_PATH.search(str(item.get("Path"))):
            # An absent value stays empty, to show that the variable was added or removed.
            item |= {side: HIDDEN_VALUE for side in ("Before", "After") if item.get(side)}
        item = item.values()
    elif not isinstance(item, list):
        return
    for child in item:
        if isinstance(child, (dict, list)):
            _hide_in_specs(child)


def _hide_assignment(entry: str) -> str:
    name, equals, _ = entry.partition("=")
    return f"{name}={HIDDEN_VALUE}" if equals else name


# -- stack files ---------------------------------------------------------------------------------------------
def _hide_in_stored_file(file: Json) -> None:
    file["Text"] = hide_file_values(file["Text"])
    file["Variables"] = dict.fromkeys(file["Variables"], HIDDEN_VALUE)
    if repository := (file.get("Following") or {}).get("Repository"):
        repository["Variables"] = dict.fromkeys(repository.get("Variables", ()), HIDDEN_VALUE)
    # These quote the original text, or refer to its lines.
    file["Edits"] = []
    for key in ("Lines", "Patch"):
        file.pop(key, None)
    for difference in file.get("Differences", ()):
        difference["Line"] = None


def hide_file_values(text: str) -> str:
    """Return a stack's files without the values of environment variables and build arguments.

    The text is generated again, because comments and unused anchors can have values too. A file that cannot
    be parsed is withheld.
    """
    try:
        trees = [decode("", root).content for root in parse_nodes("", text.encode())]
    except StackError:
        trees = []
    return _FILE_HEADER + "---\n".join(dump_yaml(_hide_in_tree(tree, ())) for tree in trees)


def _hide_in_tree(value: Value, path: tuple[str, ...]) -> Value:
    is_setting = len(path) > 2 and path[0] == "services"
    if is_setting and (path[-1] == "environment" or path[-2:] == ("build", "args")):
        return _hide_variables(value)
    match value:
        case dict():
            has_names = len(path) == 1 and path[0] in _SECTIONS
            # Other extension fields exist to hold anchors, whose uses have been expanded.
            return {
                key: _hide_in_tree(item, (*path, key))
                for key, item in value.items()
                if has_names or key == "x-shoal" or not key.startswith("x-")
            }
        case list():
            return [_hide_in_tree(item, (*path, "")) for item in value]
        case Timestamp():
            return value.rfc3339
        case _:
            return value


def _hide_variables(variables: Value) -> Value:
    match variables:
        case dict():
            return {name: _hide_value(value) for name, value in variables.items()}
        case list():
            return [_hide_entry(entry) for entry in variables]
        case _:
            return _hide_value(variables)


def _hide_entry(entry: Value) -> Value:
    # An entry such as `${NAME:-value}` has a value without an equals sign.
    match = re.fullmatch(r"([\w.-]+)(?:=(.*))?", entry, re.DOTALL) if isinstance(entry, str) else None
    if match is None:
        return _hide_value(entry)
    return entry if match[2] is None else f"{match[1]}={_hide_value(match[2])}"


def _hide_value(value: Value) -> Value:
    """Keep a value that is taken from another variable, because it is only a name."""
    is_name = value is None or (isinstance(value, str) and _REFERENCE.fullmatch(value))
    return value if is_name else HIDDEN_VALUE
