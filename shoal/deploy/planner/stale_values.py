"""Keeps an outdated `.env`, `env_file` or secret file from undoing another checkout's change. Pure.

A value needs a confirmation if it comes from an untracked file, replaces what another checkout deployed, and
the file has not been edited since. A value counts only if the plan changes a field that gets it or had it, so
a deployment of other services neither prompts nor alters the record.

An edit may have been for another variable. If the file still has a replaced value, that gets a confirmation
of its own, for which clients ask only a person, because CI writes its files anew for each deployment.

An ignored file in a read-only mount may be build output, which often predates another checkout's deployment.
It needs a confirmation only if it has content that was deployed and then replaced.

Clients report a file's age instead of its time, so their clocks need not agree with the managers'.
"""

from __future__ import annotations

import base64
import hashlib
import re
from bisect import bisect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import accumulate
from typing import NamedTuple

from msgspec.structs import replace

from shoal.client.connection.client import Json
from shoal.deploy.manifest import Manifest, ValueSource
from shoal.deploy.plan import CREATE, REPLACED_VALUES, STALE_VALUES, UPDATE, Confirmation, Plan
from shoal_common.api.stacks.value_changes import ValueChange
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_names

MAX_RECORDS = 2000
_MAX_FILE_RECORDS = 300
"""Build output has new names in each release, which must not displace the other records."""
_FILE_PREFIX = "file:"
_MAX_FIELDS = 32
_MAX_PREVIOUS = 5
_MAX_TEXT_LENGTH = 256
"""Clients choose the names, and each record repeats them."""
_MAX_NAMES = 20
_MIN_DISTINCT_LENGTH = 6
"""A shorter value is recognized only as a whole word."""
Records = Mapping[str, ValueChange]


class _Use(NamedTuple):
    """A value that the plan deploys."""

    key: str
    name: str
    source: ValueSource
    digest: str
    fields: set[str]


def confirm_stale_values(manifest: Manifest, plan: Plan, records: Records, now: int) -> Plan:
    """Add a warning and a confirmation for the values that would undo another checkout's change."""
    groups: dict[tuple[str, str, str], dict[str, None]] = {}
    for use in _iter_uses(manifest, plan, records):
        record, source = records.get(use.key), use.source
        if record is None or source.age is None or record.digest == use.digest:
            continue
        is_stale = now - source.age < record.changed_at
        if record.checkout != _name_checkout(manifest) and (
            (is_stale and not use.key.startswith(_FILE_PREFIX)) or use.digest in record.previous_digests
        ):
            code = STALE_VALUES if is_stale else REPLACED_VALUES
            groups.setdefault((code, source.file, record.author), {})[use.name] = None
    required = []
    for code, suffix in ((STALE_VALUES, " after this file was last edited"), (REPLACED_VALUES, "")):
        if found := {key[1:]: sorted(names) for key, names in groups.items() if key[0] == code}:
            message = "; ".join(
                f"{file} would undo the change that {author} made to {format_names(own, _MAX_NAMES)}{suffix}"
                for (file, author), own in found.items()
            )
            listed = tuple(sorted({name for own in found.values() for name in own}))
            required.append(Confirmation(code=code, message=escape_control_chars(message), names=listed))
    warnings = [confirmation.message for confirmation in required]
    return replace(plan, warnings=(*plan.warnings, *warnings), confirmations=(*plan.confirmations, *required))


def record_values(manifest: Manifest, plan: Plan, records: Records, now: int, author: str) -> Records:
    """Return the stack's records after the plan is applied."""
    updated = dict(records)
    for use in _iter_uses(manifest, plan, records):
        record = records.get(use.key)
        fields = dict.fromkeys((*sorted(use.fields), *(record.fields if record else ())))
        if record is None or record.digest != use.digest:
            # A value that is added to a deployed project replaces its absence.
            previous = (record.digest, *record.previous_digests) if record else ("",) if records else ()
            record = ValueChange(
                digest=use.digest,
                previous_digests=previous[:_MAX_PREVIOUS],
                changed_at=now,
                author=author[:_MAX_TEXT_LENGTH],
                checkout=_name_checkout(manifest),
            )
        updated[use.key] = replace(record, fields=tuple(fields)[:_MAX_FIELDS])
    files = [key for key in updated if key.startswith(_FILE_PREFIX)]
    files.sort(key=lambda key: (any(updated[key].previous_digests), updated[key].changed_at))
    for key in files[:-_MAX_FILE_RECORDS]:
        del updated[key]
    return dict(sorted(updated.items(), key=lambda item: item[1].changed_at)[-MAX_RECORDS:])


def list_changed_variables(manifest: Manifest, plan: Plan, records: Records) -> list[tuple[str, str]]:
    """Return the variables whose deployed value the plan replaces, each with its `env_file` or ""."""
    return [
        (use.name, use.source.scope)
        for use in _iter_uses(manifest, plan, records)
        if use.source.kind in ("variables", "env_file")
        and records.get(use.key, ValueChange()).digest not in ("", use.digest)
    ]


def _name_checkout(manifest: Manifest) -> str:
    return manifest.file.directory[:_MAX_TEXT_LENGTH]


def _iter_uses(manifest: Manifest, plan: Plan, records: Records) -> Iterator[_Use]:
    changed = dict(_iter_changed_fields(manifest, plan)) if manifest.values else {}
    for source in (source for source in manifest.values if source.kind == "config"):
        for path, content in source.values.items():
            if len(key := _FILE_PREFIX + path) <= _MAX_TEXT_LENGTH:
                yield _Use(key, f"file {path}", source, _hash(manifest, key, content), set())
    index = _FieldIndex(changed)
    for source in manifest.values if changed else ():
        prefix, values = f"{source.kind}:{source.scope}:", dict(source.values)
        if source.kind == "env_file":  # the file may lack a variable that another checkout added
            values = {
                **{key.removeprefix(prefix): None for key in records if key.startswith(prefix)},
                **values,
            }
        elif source.kind != "variables":
            values = {"": changed.get(f"{source.kind}/{source.scope}")}
        for name, value in values.items():
            fields = set() if value is None else _find_fields(source, name, value, index)
            if record := records.get(key := prefix + name):
                fields.update(field for field in record.fields if field in changed)
            if fields and len(key) <= _MAX_TEXT_LENGTH:
                label = name or f"{source.kind} {source.scope.removeprefix(f'{manifest.stack}_')}"
                yield _Use(key, label, source, _hash(manifest, key, value), fields)


def _hash(manifest: Manifest, key: str, value: str | None) -> str:
    salted = ascii((manifest.stack, key, value)).encode()
    return "" if value is None else hashlib.sha256(salted).hexdigest()[:32]


class _FieldIndex:
    """Finds changed fields by their text. A project can have thousands of variables in each service."""

    def __init__(self, changed: Mapping[str, str]) -> None:
        self.changed = changed
        self._by_variable: dict[tuple[str, str], set[str]] = {}
        self._by_text: dict[str, set[str]] = {}
        for field, text in changed.items():
            self._by_text.setdefault(text, set()).add(field)
            if "/Env/" in field:
                self._by_variable.setdefault((field.partition("/Env/")[2], text), set()).add(field)
        self._texts = [*self._by_text]
        self._joined = "\0".join(self._texts)
        self._starts = [*accumulate((len(text) + 1 for text in self._texts), initial=0)]

    def find_variable(self, name: str, value: str) -> set[str]:
        return {*self._by_variable.get((name, value), ())}

    def find_containing(self, value: str) -> set[str]:
        is_short = len(value) < _MIN_DISTINCT_LENGTH
        word = re.compile(rf"(?<![^\W_])v?{re.escape(value)}(?![^\W_])") if is_short else None
        fields, start = set[str](), 0
        while value and (position := self._joined.find(value, start)) >= 0:
            number = bisect(self._starts, position) - 1
            text, start = self._texts[number], self._starts[number + 1]
            if word.search(text) if word else value in text:
                fields |= self._by_text[text]
        return fields


def _find_fields(source: ValueSource, name: str, value: str, index: _FieldIndex) -> set[str]:
    """Return the changed fields that get the value."""
    if source.kind == "env_file":
        return index.find_variable(name, value)
    if source.kind != "variables":
        return {f"{source.kind}/{source.scope}"}
    images = {f"service/{service}/Image" for service in source.builds.get(name, ())}
    return index.find_containing(value) | {field for field in images if field in index.changed}


def _iter_changed_fields(manifest: Manifest, plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield each field that the plan changes, with its new text."""
    objects = manifest.objects
    steps = {(step.kind, step.name): step for step in plan.steps if step.action in (CREATE, UPDATE)}
    for kind, files in (("secret", objects.secrets), ("config", objects.configs)):
        for file in (file for file in files if (kind, file.name) in steps):
            with suppress(ValueError):  # the managers reject such data
                data = base64.b64decode(str(file.body.get("Data", "")))
                yield f"{kind}/{file.name}", data.decode(errors="surrogateescape")
    for service in objects.services:
        step = steps.get(("service", service.name))
        if step is None or (step.action == UPDATE and step.specs is None):
            continue
        before, after = map(
            _flatten, step.specs or ({}, service.body), step.options or ({}, service.extensions), strict=False
        )
        for path in before.keys() | after.keys():
            if before.get(path) != after.get(path):
                yield f"service/{service.name}{path}"[:_MAX_TEXT_LENGTH], after.get(path, "")


def _flatten(spec: Json, options: Json) -> dict[str, str]:
    """Return a service's fields as text. A list is one field, but each variable has its own."""
    fields = {"/Options": [text for _, text in _iter_leaves(options, "")]}
    for full_path, text in _iter_leaves(spec, ""):
        if (path := full_path.removeprefix("/TaskTemplate/ContainerSpec")) == "/Env":
            name, _, value = text.partition("=")
            fields[f"/Env/{name}"] = [value]
        else:
            fields.setdefault(path, []).append(text)
    return {path: " ".join(texts) for path, texts in fields.items()}


def _iter_leaves(value: Json, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, Mapping):
        for key in sorted(value):
            yield from _iter_leaves(value[key], f"{path}/{key}")
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _iter_leaves(item, path)
    elif value is not None:
        yield path, str(value)
