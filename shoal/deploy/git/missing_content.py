"""Rejects a commit if a mount or a build needs content that a sync does not have.

A sync runs no checkout filters, such as Git LFS or git-crypt, and may be unable to fetch a submodule. Its
checkout then has pointers, ciphertext and empty directories. Those matter only if they reach a container.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from shoal.client.builder.context import read_dockerignore
from shoal.client.builder.dockerfile import ContextSource, list_context_sources
from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal.client.errors import CliError
from shoal.deploy.git.files import (
    RepositoryFiles,
    SubmoduleUnavailable,
    describe_placeholder,
    describe_submodule,
)
from shoal.deploy.project.build_flags import read_dockerfile
from shoal.deploy.project.files.sources import Checkout
from shoal_common.api.storage.sticky_paths import is_subpath
from stack_specs.compose.model import Build
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.host_paths import bind_mounts
from stack_specs.errors import FieldError

_HEAD_SIZE, _FILTERED_HEAD_SIZE = 1024, 1024 * 1024
"""Bytes to examine. Most formats have a header, but sops puts its metadata at the end of the file."""


class MissingContent(NamedTuple):
    path: str
    """Relative to the repository root."""
    problem: str
    remedy: str
    is_directory: bool = False
    is_temporary: bool = False

    @classmethod
    def for_submodule(cls, path: str, error: str = "") -> MissingContent:
        return cls(path, *describe_submodule(path, error), is_directory=True, is_temporary=bool(error))


class _Input(NamedTuple):
    """A file or directory that a service mounts or builds from."""

    key: tuple[str, ...]
    path: str
    ignored: IgnoreMatcher | None = None
    ignore_list: str = ""
    """Where the user lists the entries to omit."""
    prefix: str = ""
    """The name of `path` in that list."""
    sources: Sequence[ContextSource] = (ContextSource("."),)


def find_missing_content(files: RepositoryFiles, root: str) -> list[MissingContent]:
    """Return the submodules of the checkout in `root`, and the files that a filter would have replaced."""
    missing = [MissingContent.for_submodule(path, error) for path, error in files.submodules.items()]
    for path in files.regular_files:
        has_filter = path in files.filtered
        with open(os.path.join(root, path), "rb") as file:
            head = file.read(_FILTERED_HEAD_SIZE if has_filter else _HEAD_SIZE)
        if found := describe_placeholder(head, has_filter=has_filter):
            missing.append(MissingContent(path, f"{path} {found.problem}", found.remedy))
    return missing


def check_missing_content(
    project: Project, builds: Mapping[str, Build], root: str, missing: Sequence[MissingContent]
) -> list[str]:
    """Raise CliError if a mount or one of the `builds` uses missing content.

    Returns a warning for each build context with missing content that the Dockerfile does not appear to use.
    A base image's ONBUILD instruction could still copy it.
    """
    warnings = []
    try:
        for used in _iter_inputs(project, builds, root) if missing else ():
            if unused := _check_input(project, used, root, missing):
                others = f" and {len(unused) - 1} more like it" if len(unused) > 1 else ""
                warnings.append(
                    f"{'.'.join(used.key)}: {unused[0].problem}. The Dockerfile does not copy it, so you can "
                    f"add it{others} to .dockerignore"
                )
    except FieldError as error:
        raise CliError(str(project.locate_error(error))) from error
    return warnings


def _check_input(
    project: Project, used: _Input, root: str, missing: Sequence[MissingContent]
) -> list[MissingContent]:
    """Return what is missing from the input, but not needed. Raises CliError for anything that is."""

    def build_error(item: MissingContent, remedy: str) -> CliError:
        message = str(project.locate_error(FieldError(used.key, item.problem, remedy)))
        return SubmoduleUnavailable(message) if item.is_temporary else CliError(message)

    real, unused = os.path.realpath(used.path), []
    for item in missing if is_subpath(real, root) else ():
        path = os.path.join(root, item.path)
        if item.is_directory and is_subpath(real, path):
            raise build_error(item, item.remedy)
        if not is_subpath(path, real):
            continue
        entry = os.path.normpath(os.path.join(used.prefix, os.path.relpath(path, real)))
        if (
            used.ignored
            and used.ignored.is_excluded(entry)
            and not (item.is_directory and used.ignored.may_include_descendants(entry))
        ):
            continue
        if path == real:
            raise build_error(item, item.remedy)
        if any(source.may_include(entry, is_directory=item.is_directory) for source in used.sources):
            hint = f"{item.remedy}, or add {entry} to {used.ignore_list} if the service does not need it"
            raise build_error(item, hint)
        unused.append(item)
    return unused


def _iter_inputs(project: Project, builds: Mapping[str, Build], root: str) -> Iterator[_Input]:
    exclusions = Checkout(project, root).exclusions
    for name, service in project.model.services.items():
        for mount in bind_mounts(service):
            prefix = os.path.relpath(mount.source, project.directory)
            yield _Input(("services", name, "volumes"), mount.source, exclusions, "x-shoal.exclude", prefix)
    for name, build in builds.items():
        key, dockerfile = ("services", name, "build"), os.path.join(build.context, build.dockerfile)
        if os.path.isabs(dockerfile) and build.dockerfile and not build.dockerfile_inline:
            yield _Input(key, dockerfile)
            yield _Input(key, f"{dockerfile}.dockerignore")
        text = read_dockerfile(build)
        for context, path in {**build.additional_contexts, "": build.context}.items():
            if not os.path.isabs(path):
                continue
            yield _Input(key, os.path.join(path, ".dockerignore"))
            # The Dockerfile of a remote context is unknown, and may copy anything.
            sources = (
                list_context_sources(text, build.args, build.target, context)
                if text
                else [ContextSource(".")]
            )
            ignored = read_dockerignore(path, "" if context else dockerfile)
            yield _Input(
                key, path, ignored, ".dockerignore", sources=[*sources, *_follow_links(path, sources)]
            )


def _follow_links(context: str, sources: Sequence[ContextSource]) -> Iterator[ContextSource]:
    """Yield the targets of the symlinks that the sources name, because COPY follows those."""
    context = os.path.realpath(context)
    for source in sources:
        for match in glob.iglob(source.pattern, root_dir=context, include_hidden=True):
            target = os.path.relpath(os.path.realpath(os.path.join(context, match)), context)
            if target != match and not is_subpath(target, ".."):
                yield source._replace(pattern=glob.escape(target))
