"""Finds the settings of a running stack that a Git sync would drop. Pure.

A deployment from a checkout can use what a sync was not given: the shell's variables, untracked env files and
additional Compose files. The stored stack file records only some of these, so the services' environments are
compared too. Messages name variables, but never their values.
"""

from __future__ import annotations

import base64
import json
import posixpath
import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from shoal.client.connection.client import Json
from shoal.deploy.git.messages import RenderJob
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import Plan
from shoal.deploy.stack_source import find_used_variables, list_merged_files
from stack_specs.compose.project import list_source_names
from stack_specs.names import STACK_IMAGE_LABEL

_BARE_NAME = re.compile(r"""\b(\w+)["']?(?:: *+(?:null|~)?)?[ \t]*(?=[,}\]#\r\n]|$)""")
"""Matches an entry without a value, as in `args: [TOKEN]`, which takes the variable of that name."""


class RunningStack(NamedTuple):
    text: str
    variables: Mapping[str, str | None]
    """As stored with the text. Secret values are None."""
    specs: Mapping[str, Json]
    """By service name."""


def describe_lost_settings(
    job: RenderJob,
    manifest: Manifest,
    variables: Mapping[str, str],
    running: RunningStack,
    rotated: Collection[str] = (),
) -> Iterator[str]:
    """Yield each loss with its remedy.

    `variables` includes those of a committed `.env` file. `rotated` are those that would change a secret.
    """
    text = manifest.file.text
    used = running.variables.keys() & {*find_used_variables(text, variables), *_BARE_NAME.findall(text)}
    lost = used - variables.keys()
    if job.is_takeover:
        # A committed `.env` file often has placeholders for the values that a deployment overrides.
        replaced = {name for name in used - lost if _may_differ(name, variables[name], manifest, running)}
        explicit = {**job.variables, **job.local.stored.variables}
        lost |= {*replaced, *rotated} - {*explicit, "PWD"}
        lost |= {*_iter_lost_environment(manifest, running, explicit, lost)}
    if lost:
        yield (
            f"the sync would drop the current value of {', '.join(sorted(lost))}. To keep a variable, run "
            "this command with --local-files in a checkout that has its value. Unless it comes from an "
            "env_file, you can pass --env NAME=VALUE instead"
        )
    read = {posixpath.basename(job.path), *list_source_names(text), *list_merged_files(text)}
    names = (*list_source_names(running.text), *list_merged_files(running.text))
    if dropped := [name for name in names if name not in read and not job.path.endswith(f"/{name}")]:
        yield (
            f"it was deployed with {', '.join(dropped)}, which the sync does not read. To keep those "
            f"settings, commit each file and add it with {'-f' if job.is_project else '-c'}"
        )
    if idle := [key for key in manifest.policies.untouched if f"{job.stack}_{key}" in running.specs]:
        yield f"the sync would not update {', '.join(idle)}. To include a service, enable it with --profile"


def describe_replaced_files(
    job: RenderJob, manifest: Manifest, updated: Collection[tuple[str, str]]
) -> Iterator[str]:
    """Yield a loss if an uncommitted file, which may be outdated, changes a running secret or config."""
    contents = {base64.b64encode(file.data).decode() for file in job.local.files.values()}
    for kind, requests in (("secret", manifest.objects.secrets), ("config", manifest.objects.configs)):
        for request in requests if job.is_takeover else ():
            if (kind, request.name) in updated and request.body.get("Data") in contents:
                yield f"an uncommitted file would replace the current value of {kind} {request.name}"


def _may_differ(name: str, value: str, manifest: Manifest, running: RunningStack) -> bool:
    if running.variables[name] is not None:
        return running.variables[name] != value
    if not value:
        return any(
            _list_settings(running.specs.get(request.name, request.body)) - _list_settings(request.body)
            for request in manifest.objects.services
        )
    # The old value is redacted. If the new one is the same, it does not appear in any new place.
    encoded = json.dumps(value)[1:-1]
    return any(
        json.dumps(request.body).count(encoded) > json.dumps(running.specs[request.name]).count(encoded)
        for request in manifest.objects.services
        if request.name in running.specs
    )


def _list_settings(spec: Json) -> set[object]:
    """Return the parts of a service in which passwords are found."""
    container = spec["TaskTemplate"].get("ContainerSpec") or {}
    labels = {**(spec.get("Labels") or {}), **(container.get("Labels") or {}), STACK_IMAGE_LABEL: ""}
    return {
        *labels.items(),
        *(word for key in ("Env", "Command", "Args") for word in container.get(key) or ()),
    }


def _iter_lost_environment(
    manifest: Manifest, running: RunningStack, explicit: Mapping[str, str], reported: Collection[str]
) -> Iterator[str]:
    """Yield the changed entries whose value came from outside the deployed file, unless --env sets them."""
    for request in manifest.objects.services:
        after = _parse_environment(request.body)
        for name, value in _parse_environment(running.specs.get(request.name, request.body)).items():
            is_explicit = name in explicit and name in after
            if not value or after.get(name) == value or (is_explicit and explicit[name] in after[name]):
                continue
            key = _match_key(name)
            if _is_written(name, value, running.text):
                continue  # the commit edits the file
            # An entry such as `URL: db://${PASSWORD}@db` is accounted for by its variables.
            inputs = find_used_variables(" ".join(re.findall(rf"{key}([^,\n]*)", running.text)), {})
            # --env doesn't reach an entry of an `env_file`, even if another service interpolates that name.
            if is_explicit or inputs.keys().isdisjoint({*explicit, *reported}):
                yield name


def iter_dropped_environment(plan: Plan, text: str) -> Iterator[str]:
    """Yield the entries that the plan empties or removes, and whose value is not in the deployed `text`."""
    for step in plan.steps:
        if step.kind == "service" and step.specs is not None:
            before, after = map(_parse_environment, step.specs)
            dropped = (name for name, value in before.items() if value and not after.get(name))
            yield from (name for name in dropped if not _is_written(name, before[name], text))


def _match_key(name: str) -> str:
    return rf"""(?<![\w$])(?<!\$\{{){re.escape(name)}["']?[ \t]*[:=][ \t"']*"""


def _is_written(name: str, value: str, text: str) -> bool:
    literal = re.escape(value.replace("$", "$$"))
    return bool(re.search(rf"""{_match_key(name)}{literal}[\s"',}}\]]""", f"{text}\n"))


def _parse_environment(spec: Json) -> dict[str, str]:
    entries = (spec["TaskTemplate"].get("ContainerSpec") or {}).get("Env") or ()
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)
