"""Parses and builds the Compose project of a commit, like `shoal up`.

`shoal.deploy.git.render` extracts the commit into the working directory and parses it.
`shoal.deploy.git.prepare` then builds images and uploads directories as a remote client would. Paths and
symlinks must not escape that directory, or a commit could copy a manager's files, such as `/etc/shadow`, into
a container.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from shoal.client.builder.context import is_remote_context
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.deploy.git.checkout import extract_commit, is_within
from shoal.deploy.git.files import CHECKOUT_DIRECTORY, RepositoryFiles
from shoal.deploy.git.messages import PrepareJob, RenderJob
from shoal.deploy.git.missing_content import check_missing_content, find_missing_content
from shoal.deploy.manifest import Location
from shoal.deploy.pending import RenderedStack
from shoal.deploy.project import build, built_images
from shoal.deploy.project.build_tags import Holds, has_build_tag
from shoal.deploy.project.files.resolve import Selection, prepare_files
from shoal.deploy.project.published_images import use_published_images
from shoal.deploy.project.relative_binds import check_relative_binds
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions, render_project
from shoal_common.api.stacks.deployments import DeploymentSource
from shoal_common.api.values import Value
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.model import Build, Model, Service
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_project, read_project_name
from stack_specs.compose.selecting import build_dependencies
from stack_specs.compose.source_map import SourceMap
from stack_specs.errors import FieldError, KeyPath, StackError, format_key_path

_MAX_LOCATED_DEPTH = 4
"""Length of a key path such as services.web.build.ssh. Longer paths get the line of their parent."""
_REGISTRY_CACHE = re.compile("(type=registry,ref=)?[^=,]+")


class _CommitTree:
    """Read-only view of a commit's files. Encrypted files are decrypted in memory."""

    def __init__(self, root: str, files: RepositoryFiles) -> None:
        self._root = root
        self._files = files

    def read(self, path: str) -> bytes:
        """Return a file's contents. Raises OSError."""
        if not is_within(self._root, path):
            raise OSError(errno.EXDEV, "path is outside the repository")
        return self._files.read(f"/{os.path.relpath(path, self._root)}")

    def is_file(self, path: str) -> bool:
        return is_within(self._root, path) and os.path.isfile(path)


class ParsedProject(Value, frozen=True, kw_only=True):
    """A `Project` as plain data, for the process that builds it."""

    model: Model
    disabled: dict[str, Service]
    directory: str
    sources: dict[str, bytes]
    environment: dict[str, str]
    warnings: tuple[str, ...]
    relative_binds: Mapping[str, str]
    locations: dict[str, Location]
    """Source locations by key path."""


class _LocationTable(SourceMap):
    """Locates errors without the source documents."""

    def __init__(self, locations: Mapping[str, Location]) -> None:
        super().__init__()
        self._locations = locations

    def locate_error(self, error: FieldError) -> StackError:
        prefixes = (format_key_path(error.path[:length]) for length in range(len(error.path), -1, -1))
        location = next((self._locations[key] for key in prefixes if key in self._locations), Location())
        return StackError(
            file=location.file,
            line=location.line,
            path=error.path,
            problem=error.problem,
            remedy=error.remedy,
        )


def parse_commit_project(job: RenderJob, files: RepositoryFiles) -> ParsedProject:
    """Extract the commit into the working directory and load its Compose project. Raises CliError."""
    root = os.path.realpath(CHECKOUT_DIRECTORY)
    extract_commit(job.commit, root)
    file = os.path.join(root, job.path)
    directory = os.path.dirname(file)
    tree, env = _CommitTree(root, files), {"PWD": directory, **job.variables}
    try:
        options = ProjectOptions(files=(file,), name=job.stack)
        project = read_project(options, files=tree, env=env, cwd=directory)
        check_relative_binds(project)
    except StackError as error:
        raise CliError(str(error).replace(f"{root}/", "")) from error
    warnings = _check_ignored_name(job.stack, file, tree, env) if job.is_name_derived else ()
    return replace(flatten_project(project), warnings=(*warnings, *project.warnings))


def _check_ignored_name(stack: str, file: str, tree: _CommitTree, env: Mapping[str, str]) -> tuple[str, ...]:
    """Return a warning if `name:` or COMPOSE_PROJECT_NAME gives a checkout of the project another name.

    A sync cannot adopt that name, because the project would lose its volumes.
    """
    directory = os.path.dirname(file)
    try:
        name = read_project_name(ProjectOptions(files=(file,)), files=tree, env=env, cwd=directory)
    except StackError:
        return ()  # a checkout would not have a name either
    # If nothing sets the name, it is that of the file's directory.
    if name in (stack, os.path.basename(directory)):
        return ()
    warning = (
        f"the project name {name} in the repository is ignored, so this project is named {stack}. To deploy "
        f"{name} as a separate project with its own volumes, run `shoal up` with --git and `-p {name}`. To "
        f"keep this one, change the name in the repository to {stack}"
    )
    return (warning,)


def flatten_project(project: Project) -> ParsedProject:
    locations = {}
    for path in _iter_key_paths(project.to_dict(in_yaml=True)):
        located = project.locate_error(FieldError(path, ""))
        locations[format_key_path(path)] = Location(file=located.file or "", line=located.line)
    return ParsedProject(
        model=project.model,
        disabled=project.disabled,
        directory=project.directory,
        sources=project.sources,
        environment=dict(project.environment),
        warnings=project.warnings,
        relative_binds=project.relative_binds,
        locations=locations,
    )


def _iter_key_paths(value: object, path: KeyPath = ()) -> Iterator[KeyPath]:
    yield path
    if len(path) < _MAX_LOCATED_DEPTH and isinstance(value, dict | list):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_key_paths(child, (*path, key))


def restore_project(parsed: ParsedProject) -> Project:
    fields = msgspec.structs.asdict(parsed)
    return Project(origins=_LocationTable(fields.pop("locations")), **fields)


def build_commit_project(
    context: ClientContext, job: PrepareJob, files: RepositoryFiles, holds: Holds
) -> tuple[RenderedStack, list[str]]:
    """Build the project's images, unless previewing. Return its manifest and the built services' names."""
    root = os.path.realpath(CHECKOUT_DIRECTORY)
    project = restore_project(msgspec.json.decode(job.content, type=ParsedProject))
    if not is_within(root, project.directory):
        raise CliError(f"{job.job.path} is outside the repository")
    check_builds(project, root)
    buildable = build.get_buildable_services(project.model).keys()
    project = use_published_images(context, project)
    warnings = check_missing_content(project, list_builds(project), root, find_missing_content(files, root))
    for warning in warnings:
        context.warn_once(warning)
    mounted = prepare_files(context, project, Selection(confirm=lambda _: True), root=root)
    for transfer in () if job.is_preview else mounted.transfers:
        # Nothing would upload the files later if the commit counted as deployed.
        if transfer.comparison.can_retry and not transfer.source.is_empty:
            raise ApiError(503, f"cannot update {transfer.source.label}: {transfer.comparison.error}")
    if pulled := sorted(buildable - build.get_buildable_services(project.model).keys()):
        context.warn_once(
            f"{', '.join(pulled)}: using the published image, so changes to the source have no effect. To "
            "build each commit, set `pull_policy: build`"
        )
    read, services = _CommitTree(root, files).read, build.get_buildable_services(project.model)
    policies = replace(COMPOSE_POLICIES, prune=job.job.prune)
    if job.is_preview:
        images = built_images.dry_run_builds(context, project, services)
        if not all(map(has_build_tag, images.values())):
            # An image that has not been built cannot be pulled.
            policies = replace(policies, resolve_image="never")
    else:
        try:
            images = build.build_all(context, project, services, holds, read=read, is_checkout=False)
        except CliError as error:
            if not warnings or isinstance(error, ApiError | DaemonUnavailable):
                raise
            # A rejected commit has no warnings, and the missing files may be the cause.
            raise CliError(f"{error.message}\n{'; '.join(warnings)}") from error
    options = UpOptions(policies, source=DeploymentSource.GIT)
    rendered = render_project(context, project, images, options, read, files=mounted)
    for warning in () if job.is_preview else mounted.iter_warnings():
        context.warn_once(warning)
    return rendered, list(services)


def list_builds(project: Project) -> dict[str, Build]:
    """Return the builds by service, including those of disabled services that another build depends on."""
    services, disabled = list(project.model.services.items()), dict(project.disabled)
    for _, service in services:  # the list grows during iteration
        services += [
            (dependency, disabled.pop(dependency))
            for dependency in build_dependencies(service)
            if dependency in disabled
        ]
    return {name: service.build for name, service in services if service.build is not None}


def check_builds(project: Project, root: str) -> None:
    """Reject builds that would use the manager's files, keys or privileges. Raises CliError."""
    for name, settings in list_builds(project).items():
        for key, problem, hint in _find_host_access(settings, root):
            raise CliError(
                str(project.locate_error(FieldError(("services", name, "build", *key), problem, hint)))
            )


def _find_host_access(build: Build, root: str) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield (key, problem, hint) for each build setting that accesses resources outside the repository."""
    paths = [
        context
        for context in (build.context, *build.additional_contexts.values())
        if not is_remote_context(context) and not context.startswith(("docker-image://", "service:"))
    ]
    # With a remote context, the Dockerfile is local only if its path is absolute.
    if not is_remote_context(build.context) or os.path.isabs(build.dockerfile):
        paths.append(os.path.join(build.context, build.dockerfile))
    for path in paths:
        if not os.path.isabs(path) or not is_within(root, path):
            yield (), f"{path} is outside the repository", "commit it to the repository"
    restricted = {
        "ssh": build.ssh,
        "entitlements": build.entitlements,
        "privileged": build.privileged,
        "cache_to": [cache for cache in build.cache_to if cache != "type=inline"],
        "cache_from": [cache for cache in build.cache_from if not _REGISTRY_CACHE.fullmatch(cache)],
        "additional_contexts": [name for name in build.additional_contexts if "=" in name],
    }
    for key, value in restricted.items():
        if value:
            yield (key,), "not allowed in GitOps deployments", "remove it, or build the image in CI"
