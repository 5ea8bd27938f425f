"""Decides the order of a project's builds, and which of them may run at the same time.

A Dockerfile can start from another service's image without declaring it. If it is unclear which images a
Dockerfile uses, builds stay in the order of the services.
"""

import re
from collections.abc import Collection, Mapping

from shoal.client.builder.dockerfile import iter_image_references
from shoal.deploy.project.build_flags import read_dockerfile
from shoal_common.api.images.image_gc import normalize_image_name
from stack_specs.compose.model import Build, Service
from stack_specs.compose.selecting import build_dependencies
from stack_specs.errors import FieldError

_REFERENCE = re.compile(r"""(?im)(?:^[^\w\n]*FROM\s+(?:--\S+\s+)*|\bfrom=|\bsyntax\s*=\s*)["']?([^\s,"']+)""")


def order_builds(
    selected: Collection[str], services: Mapping[str, Service], images: Mapping[str, str]
) -> list[str]:
    """Return the selected services and their `service:` contexts, each after the builds that it uses.

    `images` has the image name of each service. Raises FieldError for a cycle of contexts.
    """
    declared: list[str] = []

    def add(name: str, dependents: tuple[str, ...]) -> None:
        if name in dependents:
            raise FieldError(
                ("services", name, "build", "additional_contexts"),
                f"circular build dependency: {' -> '.join((*dependents, name))}",
                "remove one of the dependencies",
            )
        if name not in declared:
            for dependency in build_dependencies(services[name]):
                add(dependency, (*dependents, name))
            declared.append(name)

    for name in selected:
        add(name, ())
    builds = {name: build for name in declared if (build := services[name].build)}
    outputs = {name: {*map(normalize_image_name, (images[name], *builds[name].tags))} for name in builds}
    inputs = {name: _read_used_images(builds[name]) - outputs[name] for name in builds}
    ordered: list[str] = []
    while declared:
        ready = (name for name in declared if not any(inputs[name] & outputs[other] for other in declared))
        # Images that start from each other's previous builds keep their order.
        name = next(
            (name for name in ready if {*build_dependencies(services[name])} <= {*ordered}), declared[0]
        )
        declared.remove(name)
        ordered.append(name)
    return ordered


def _read_used_images(build: Build) -> set[str]:
    references = iter_image_references(read_dockerfile(build), build.args)
    contexts = (source.partition("docker-image://")[2] for source in build.additional_contexts.values())
    return {*map(normalize_image_name, (*(reference.image for reference in references), *contexts))} - {""}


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
    references = _REFERENCE.findall(read_dockerfile(build))
    names = {*map(_get_basename, references)}
    is_computed = any(not re.fullmatch(r"[\w.-]+", name) for name in names) or any(
        ":-" in text for text in references
    )
    return None if is_computed or not names or build.additional_contexts else names


def _get_basename(image: str) -> str:
    return re.split("[:@]", image.rpartition("/")[2])[0]
