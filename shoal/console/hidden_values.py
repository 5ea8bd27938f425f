"""Keeps a stack's secret variables through an edit in the console, and out of its preview. No I/O.

The stored file has no value for a variable that looks like a password. To find it, the file is rendered with
a marker in its place, and each setting with a marker is matched against the running service. The same
settings are masked in the preview. The page never receives these values.
"""

import base64
import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

from shoal.deploy.stack_source import find_used_variables
from shoal_common.template.escaping import escape_template
from stack_specs.conversion.requests import StackRequests
from stack_specs.writing.redact import is_likely_secret

Json = Any
Render = Callable[[str, Mapping[str, str]], StackRequests | None]
"""Renders a file's text with these variables. Returns None if that fails."""
HIDDEN, CHANGED = "(hidden)", "(new hidden value)"
_MARKER = re.compile(r"shoalhidden(\d+)x")
_WITH_DEFAULT = re.compile(r"\$\{(\w+):?[-+]")


class HiddenValues:
    """The secret variables of a deployed file and of its edited text."""

    def __init__(
        self, stored: Json, services: Sequence[Json], text: str, given: Mapping[str, str], render: Render
    ) -> None:
        """`stored` is the stack's file from the API, and `given` has the variables of this deployment."""
        self._stored, self._text = stored, text
        self._services = {service["Spec"]["Name"]: service for service in services}
        self.recorded = recorded = stored.get("Variables") or {}
        old_names, new_names = (find_used_variables(one, {}).keys() for one in (stored["Text"], text))
        known = {name: value for name, value in recorded.items() if value is not None}
        # A generated file, or a literal that became a variable, refers to the running value by its name.
        implied = {*self._iter_environment_names()} - {*known, *_WITH_DEFAULT.findall(text + stored["Text"])}
        self._withheld = (recorded.keys() - known.keys()) | implied
        secret = {name for name, value in given.items() if is_likely_secret(name, value)}
        self._names = sorted((old_names | new_names) & (self._withheld | secret))
        markers = {name: f"shoalhidden{index}x" for index, name in enumerate(self._names)}
        shown = {name: given[name] for name in implied & given.keys() - secret}
        self._old = render(stored["Text"], {**given, **known, **markers}) if markers else None
        self._new = render(text, {**given, **markers, **shown}) if markers else None

    def _iter_environment_names(self) -> Iterator[str]:
        for name, service in self._services.items():
            for key in _index(service["Spec"]["TaskTemplate"].get("ContainerSpec", {}).get("Env") or ()):
                yield key
                yield re.sub(r"\W", "_", f"{name.removeprefix(self._stored['Name'] + '_')}_{key}").upper()

    def recover(self) -> dict[str, str]:
        """Return the deployed values. One that is ambiguous, or differs between services, is left out."""
        old_names = find_used_variables(self._stored["Text"], {})
        found = {name: values for name, values in self._match(self._new).items() if name not in old_names}
        found |= self._match(self._old)
        unique = {name: values.pop() for name, values in found.items() if len(values) == 1}
        return {name: value for name, value in unique.items() if value and name in self._withheld}

    def _match(self, requests: StackRequests | None) -> dict[str, set[str]]:
        found: dict[str, set[str]] = {}
        for name, template in _list_templates(requests).items():
            for marked, actual, is_variable in _iter_pairs(template, self._services.get(name)):
                for index, value in _match_text(marked, actual):
                    if is_variable and self._stored.get("IsProject"):
                        found.setdefault(self._names[index], set()).add(
                            value.replace(escape_template("{{"), "{{")
                        )
                    elif is_variable or not re.search(r"""["'\\]""", value):  # a command is split again
                        found.setdefault(self._names[index], set()).add(value)
        return found

    def list_lost(self, variables: Collection[str]) -> tuple[str, ...]:
        """Return the variables that had a value, and that a service would now get without one."""
        unset = [name for name in find_used_variables(self._text, {}) if name not in variables]
        if self._new is not None:  # the console builds nothing, so it needs no build arguments
            rendered = {self._names[int(index)] for index in _MARKER.findall(_describe(self._new))}
            unset = [name for name in unset if name in rendered or name not in self._names]
        return tuple(name for name in unset if name in self.recorded)

    def mask_step(self, step: Json) -> Json:
        """Return a step of the plan without the secret values in its specs and options."""
        templates = [_list_templates(one).get(step["name"], {}) for one in (self._old, self._new)]
        masked = dict(step)
        for field, part in (("specs", "Spec"), ("options", "Shoal")):
            if step[field]:
                masked[field] = _mask(*step[field], *(template.get(part) for template in templates))
        return masked


def _list_templates(requests: StackRequests | None) -> dict[str, Json]:
    services = requests.services if requests else ()
    return {service.name: {"Spec": service.body, "Shoal": service.extensions} for service in services}


def _describe(requests: StackRequests) -> str:
    return repr((_list_templates(requests), requests.networks, [*_iter_data(requests)]))


def _iter_data(requests: StackRequests) -> Iterator[bytes]:
    for file in (*requests.secrets, *requests.configs):
        yield base64.b64decode(str(file.body.get("Data", "")))


def _index(environment: Sequence[str]) -> dict[str, str]:
    return {name: value for name, _, value in (entry.partition("=") for entry in environment)}


def _iter_pairs(template: Json, actual: Json, is_variable: bool = False) -> Iterator[tuple[str, str, bool]]:
    """Yield each text with a marker, the deployed text in its place, and whether it is in `Env`."""
    if isinstance(template, Mapping) and isinstance(actual, Mapping):
        for key in template.keys() & actual.keys():
            if key == "Env" and not is_variable and isinstance(actual[key], list):
                yield from _iter_pairs(_index(template[key] or ()), _index(actual[key]), is_variable=True)
            else:
                yield from _iter_pairs(template[key], actual[key], is_variable)
    elif isinstance(template, list | tuple) and isinstance(actual, list) and len(template) == len(actual):
        for pair in zip(template, actual, strict=True):
            yield from _iter_pairs(*pair)
    elif isinstance(template, str) and isinstance(actual, str) and _MARKER.search(template):
        yield template, actual, is_variable


def _match_text(marked: str, actual: str) -> Iterator[tuple[int, str]]:
    """Yield the value of each marker, unless the fixed text between two of them occurs more than once."""
    parts = _MARKER.split(marked)
    first, *separators, last = parts[::2]
    if len(actual) < len(first + last) or not (actual.startswith(first) and actual.endswith(last)):
        return
    rest = actual[len(first) : len(actual) - len(last)]
    readings = []
    for is_from_left in (True, False):
        values, remaining = [], rest
        for separator in separators if is_from_left else reversed(separators):
            if not separator or separator not in remaining:
                return
            head, _, tail = (remaining.partition if is_from_left else remaining.rpartition)(separator)
            value, remaining = (head, tail) if is_from_left else (tail, head)
            values.append(value)
        readings.append([*values, remaining] if is_from_left else [remaining, *reversed(values)])
    if readings[0] == readings[1]:
        yield from zip(map(int, parts[1::2]), readings[0], strict=True)


def _mask(before: Json, after: Json, old: Json, new: Json) -> tuple[Json, Json]:
    """Replace each setting that has a marker in its template. The two differ only if the values do."""
    if not _MARKER.search(repr((old, new))):
        return before, after
    if not all(isinstance(one, Mapping | None) for one in (before, after, old, new)):
        if before == after:
            return (_fill(new if _MARKER.search(repr(new)) else old, before, HIDDEN),) * 2
        before = _fill(old, before, HIDDEN)
        return before, _fill(new, after, CHANGED if _fill(new, after, HIDDEN) == before else HIDDEN)
    results = [None if one is None else dict(one) for one in (before, after)]
    for key in {*(before or ()), *(after or ())}:
        members = [(one or {}).get(key) for one in (before, after, old, new)]
        if key == "Env" and all(isinstance(one, list | tuple | None) for one in members):
            pair = _mask(*(_index(one or ()) for one in members))
            pair = ([*map("=".join, pair[0].items())], [*map("=".join, pair[1].items())])
        else:
            pair = _mask(*members)
        for result, value in zip(results, pair, strict=True):
            if result is not None and key in result:
                result[key] = value
    return results[0], results[1]


def _fill(template: Json, actual: Json, word: str) -> Json:
    if actual is None or not _MARKER.search(repr(template)):
        return actual
    return json.loads(_MARKER.sub(word, json.dumps(template)))
