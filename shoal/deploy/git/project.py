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
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal.client.archive.tar import extract_tar
from shoal.client.builder.context import is_remote_context, read_dockerignore
from shoal.client.builder.dockerfile import uses_directory
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.deploy.git.files import CHECKOUT_DIRECTORY, RepositoryFiles
from shoal.deploy.git.messages import PrepareJob, RenderJob
from shoal.deploy.manifest import Location
from shoal.deploy.pending import RenderedStack
from shoal.deploy.project import build, built_images
from shoal.deploy.project.build_flags import read_dockerfile
from shoal.deploy.project.build_tags import Holds, has_build_tag
from shoal.deploy.project.files.resolve import Selection, prepare_files
from shoal.deploy.project.files.sources import Checkout
from shoal.deploy.project.published_images import use_published_images
from shoal.deploy.project.relative_binds import check_relative_binds
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions, render_project
from shoal_common.api.stacks.deployments import DeploymentSource
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.values import Value
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.model import Build, Model, Service
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_project, read_project_name
from stack_specs.compose.selecting import build_dependencies
from stack_specs.compose.source_map import SourceMap
from stack_specs.compose.swarm.host_paths import bind_mounts
from stack_specs.errors import FieldError, KeyPath, StackError, format_key_path

_MAX_LOCATED_DEPTH = 4
"""Length of a key path such as services.web.build.ssh. Longer paths get the line of their parent."""
_REGISTRY_CACHE = re.compile("(type=registry,ref=)?[^=,]+")
_BASE_MTIME = 10**9
"""Base for file modification times. Each file adds an offset derived from its content hash."""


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
    warnings = check_submodules(project, root, files.submodules)
    for warning in warnings:
        context.warn_once(warning)
    mounted = prepare_files(context, project, Selection(confirm=lambda _: True), root=root)
    for transfer in () if job.is_preview else mounted.transfers:
        # Nothing would upload the files later if the commit counted as deployed.
        if transfer.comparison.can_retry and not transfer.source.is_empty:
            raise ApiError(503, f"cannot update {transfer.source.label}: {transfer.comparison.error}")
    buildable = build.get_buildable_services(project.model).keys()
    project = use_published_images(context, project)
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


def check_submodules(project: Project, root: str, submodules: Sequence[str]) -> list[str]:
    """Reject a mount or build that would lack a submodule's files. Raises CliError.

    Returns warnings for submodules in a build context that the Dockerfile does not appear to use.
    """
    try:
        warnings = [
            warning
            for name, submodule in product(project.model.services, submodules)
            for warning in _check_submodule(project, name, root, submodule)
        ]
    except FieldError as error:
        raise CliError(str(project.locate_error(error))) from error
    return [*dict.fromkeys(warnings)]


def _check_submodule(project: Project, name: str, root: str, submodule: str) -> Iterator[str]:
    """Yield the warnings for one service and submodule. Raises FieldError."""
    service, missing = project.model.services[name], os.path.join(root, submodule)
    problem, remedy = f"Git submodule {submodule} is not fetched", "commit its files directly"
    paths = [("volumes", mount.source) for mount in bind_mounts(service)]
    settings = service.build or Build()
    dockerfile = os.path.join(settings.context, settings.dockerfile)
    if service.build is not None:
        sources = (settings.context, *settings.additional_contexts.values(), dockerfile)
        paths += [("build", path) for path in sources if os.path.isabs(path)]
    for key, path in paths:
        used = os.path.realpath(path)
        if is_subpath(used, missing):
            raise FieldError(("services", name, key), problem, remedy)
        if not (is_subpath(missing, used) and is_subpath(used, root)):
            continue
        entry, is_context = os.path.relpath(missing, used), (key, path) == ("build", settings.context)
        if key == "volumes":
            ignored, where = Checkout(project, root).exclusions, "x-shoal.exclude"
            entry = os.path.relpath(os.path.join(path, entry), project.directory)
        else:
            ignored, where = read_dockerignore(used, dockerfile if is_context else ""), ".dockerignore"
        if ignored and ignored.is_excluded(entry) and not ignored.may_include_descendants(entry):
            continue
        if not is_context or uses_directory(read_dockerfile(settings), entry):
            hint = f"{remedy}, or add {entry} to {where} if the service does not need it"
            raise FieldError(("services", name, key), problem, hint)
        yield f"{problem}, so its directory is empty in services.{name}.{key}"


def check_builds(project: Project, root: str) -> None:
    """Reject builds that would use the manager's files, keys or privileges. Raises CliError."""
    services, disabled = list(project.model.services.items()), dict(project.disabled)
    for name, service in services:  # the list grows during iteration
        services += [
            (dependency, disabled.pop(dependency))
            for dependency in build_dependencies(service)
            if dependency in disabled
        ]
        if service.build is not None:
            for key, problem, hint in _find_host_access(service.build, root):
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


def is_within(root: str, path: str) -> bool:
    """Return True if the path is under `root` after resolving symlinks."""
    return os.path.commonpath((root, os.path.realpath(path))) == root


def extract_commit(commit: str, root: str) -> None:
    """Extract a commit into `root`. Raises CliError if a symlink points outside it."""
    parent, name = os.path.split(root)
    command = ("git", "archive", "--format=tar", f"--prefix={name}/", commit)
    with subprocess.Popen(command, stdout=subprocess.PIPE) as git:
        assert git.stdout is not None
        try:
            extract_tar(git.stdout, parent, name, preserve_owner=False)
        except CliError:
            git.kill()
            raise
    listing = subprocess.run(("git", "ls-tree", "-rz", commit), capture_output=True, check=True).stdout
    for line in listing.split(b"\0")[:-1]:
        # "MODE TYPE ID<tab>PATH"
        metadata, _, file = line.partition(b"\t")
        path = Path(root, os.fsdecode(file))
        if path.is_symlink() and not is_within(root, str(path)):
            raise CliError(f"symlink {os.fsdecode(file)} points outside the repository")
        # Keep the mtime of unchanged files stable, or every commit would recreate the containers that mount
        # them.
        if path.is_file() and not path.is_symlink():
            mtime = _BASE_MTIME + int(metadata.split()[2][:7], 16)
            os.utime(path, (mtime, mtime))
