"""Decides which of a project's builds may run at the same time.

A Dockerfile can start from another service's image without declaring it, and then relies on the order of the
services. When in doubt, builds stay in that order.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

from client.builder.context import default_dockerfile
from compose_specs.model import Build

_REFERENCE = re.compile(r"""(?im)(?:^\W*FROM\s+(?:--\S+\s+)*|\bfrom=|\bsyntax\s*=\s*)["']?([^\s,"']+)""")


def group_builds(builds: Mapping[str, tuple[str, Build]], limit: int) -> list[list[str]]:
    """Split services, given in order with their images, into groups of at most `limit` unrelated builds."""
    if limit == 1:
        return [[name] for name in builds]
    outputs = {name: {*map(_get_basename, (image, *build.tags))} for name, (image, build) in builds.items()}
    inputs = {name: _read_inputs(build) for name, (_, build) in builds.items()}

    def may_use(name: str, other: str) -> bool:
        used = inputs[name]
        return used is None or not outputs[other].isdisjoint(used | outputs[name])

    groups: list[list[str]] = []
    for name in builds:
        group = groups[-1] if groups else []
        if 0 < len(group) < limit and not any(
            may_use(name, other) or may_use(other, name) for other in group
        ):
            group.append(name)
        else:
            groups.append([name])
    return groups


def _read_inputs(build: Build) -> set[str] | None:
    """Return the base names of the images that a build uses, or None if they are unknown."""
    text = build.dockerfile_inline
    if not text:
        try:
            with open(
                os.path.join(build.context, build.dockerfile or default_dockerfile(build.context)), "rb"
            ) as file:
                text = file.read().decode("utf-8-sig", "replace")
        except OSError:
            return None
    references = _REFERENCE.findall(text)
    names = {*map(_get_basename, references)}
    is_computed = any(not re.fullmatch(r"[\w.-]+", name) for name in names) or any(
        ":-" in text for text in references
    )
    return None if is_computed or not names or build.additional_contexts else names


def _get_basename(image: str) -> str:
    return re.split("[:@]", image.rpartition("/")[2])[0]
