"""What the builds of a team's sync may use, beyond the limits of every sync.

They run on the leader's engine, which also has other teams' images. This module lists the images that a build
could read, and the daemon decides whether the team may use them.
"""

import re
from collections.abc import Iterator

from shoal.client.builder.context import is_remote_context
from shoal.client.builder.dockerfile import iter_image_references
from shoal.client.errors import CliError
from shoal.deploy.project.build_flags import read_dockerfile
from shoal_common.api.stacks.gitops import RESTRICTED_HINT
from shoal_common.text.images import has_reference_syntax
from stack_specs.compose.model import Build
from stack_specs.compose.project import Project
from stack_specs.errors import FieldError

_SYNTAX_DIRECTIVE = re.compile(
    r"""(?im)^[^\S\n]*(?:#|//)\s*syntax\s*=\s*(\S+)|\A\s*\{.*"syntax"\s*:\s*"([^"]*)"""
)
_OFFICIAL_FRONTEND = re.compile(r"(docker\.io/)?docker/dockerfile(-upstream)?([:@].*)?")
_ARCHITECTURES = ("amd64", "arm64", "arm")
_SHORT_HEXADECIMAL = re.compile("[0-9a-f]{1,11}")


def list_readable_images(project: Project, builds: dict[str, Build]) -> tuple[str, ...]:
    """Return the images that the builds may read. Raises CliError for a setting that a team may not use."""
    images: set[str] = set()
    for name, build in builds.items():
        text = read_dockerfile(build)
        references = {*_iter_references(text, build)}
        for key, problem in _find_violations(build, text, references):
            error = FieldError(("services", name, "build", *key), problem, "")
            raise CliError(f"{project.locate_error(error)}. {RESTRICTED_HINT}")
        images |= {*filter(has_reference_syntax, references)}
    return tuple(sorted(images - {"scratch"}))


def _find_violations(build: Build, text: str, references: set[str]) -> Iterator[tuple[tuple[str, ...], str]]:
    if build.network not in ("", "default", "none"):
        yield ("network",), f"network {build.network} is restricted"
    if is_remote_context(build.context) and not text:
        yield ("context",), "a remote Dockerfile can't be checked. Add its repository as a submodule"
    frontends = (*map("".join, _SYNTAX_DIRECTIVE.findall(text)), build.args.get("BUILDKIT_SYNTAX"))
    for frontend in filter(None, frontends):
        if not _OFFICIAL_FRONTEND.fullmatch(frontend):
            yield (), f"the Dockerfile frontend {frontend} is restricted. Use docker/dockerfile"
    for reference in sorted(references):
        if "$" in reference or "\\" in reference:
            yield (), f"cannot tell which image {reference} is. Use only $NAME and ${{NAME:-DEFAULT}}"


def _iter_references(text: str, build: Build) -> Iterator[str]:
    """Read the Dockerfile in each way that a builder might. An image that no node has is harmless."""
    yield from (source.partition("docker-image://")[2] for source in build.additional_contexts.values())
    yield from (cache.removeprefix("type=registry,ref=") for cache in build.cache_from)
    escape = "`" if re.match(r"(?i)(?:#[^=\n]*=.*\n)*?#\s*escape\s*=\s*`", text) else "\\"
    # A line can continue in the middle of a word.
    joined = re.sub(r"(?m)^[^\S\n]*(#.*)?\n", "", text)
    joined = re.sub(rf"{re.escape(escape)}[^\S\n]*\n", "", joined)
    joined = re.sub(r"(?im)^[^\S\n]*ONBUILD\s", "", joined)
    for predefined in ({}, *map(_list_platform_arguments, _ARCHITECTURES)):
        declared = "".join(f"ARG {name}\n" for name in predefined)
        arguments = {**predefined, **{name: value for name, value in build.args.items() if value is not None}}
        yield from (reference.image for reference in iter_image_references(declared + joined, arguments))
        # The classic builder has no here-documents. A script in one can resemble an instruction.
        for reference in iter_image_references(declared + joined.replace("<<", ""), arguments):
            if has_reference_syntax(reference.image) and not _SHORT_HEXADECIMAL.fullmatch(reference.image):
                yield reference.image


def _list_platform_arguments(architecture: str) -> dict[str, str]:
    values = {"OS": "linux", "ARCH": architecture, "PLATFORM": f"linux/{architecture}"}
    return {f"{side}{name}": value for side in ("BUILD", "TARGET") for name, value in values.items()}
