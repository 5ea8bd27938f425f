"""Parses and builds the Compose project of a commit, like `shoal up`.

`shoal.deploy.git.render` extracts the commit into the working directory and parses it.
`shoal.deploy.git.prepare` then builds images and uploads directories as a remote client would. No path or
symlink may be followed out of that directory, or a commit could copy a manager's files, such as
`/etc/shadow`, into a container.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from shoal.client.builder.context import default_dockerfile, is_remote_context
from shoal.client.builder.dockerfile import iter_image_references
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.deploy.confinement import is_within
from shoal.deploy.git.build_logins import fetch_build_environment
from shoal.deploy.git.checkout import add_local_file
from shoal.deploy.git.files import CHECKOUT_DIRECTORY, UNCOMMITTED_REMEDY, RepositoryFiles
from shoal.deploy.git.messages import PrepareJob, RenderJob
from shoal.deploy.git.missing_content import check_missing_content, find_missing_content
from shoal.deploy.git.team_builds import list_readable_images
from shoal.deploy.manifest import Location
from shoal.deploy.pending import RenderedStack
from shoal.deploy.project import build, built_images
from shoal.deploy.project.build_flags import read_dockerfile
from shoal.deploy.project.build_tags import Holds
from shoal.deploy.project.files.resolve import Selection, prepare_files
from shoal.deploy.project.published_images import use_published_images
from shoal.deploy.project.relative_binds import check_relative_binds
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions, render_project
from shoal.deploy.project.stored_values import StoredView
from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.stacks.deployments import DeploymentSource
from shoal_common.api.stacks.gitops import list_named_files
from shoal_common.api.stacks.variables import StoredUse
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.values import Value
from stack_specs.compose.dotenv import StoredFile
from stack_specs.compose.files import NoProjectFiles, ProjectOptions, find_project_files
from stack_specs.compose.model import Build, EnvFile, Model, Service
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_project, read_project_name
from stack_specs.compose.selecting import build_dependencies
from stack_specs.compose.source_map import SourceMap
from stack_specs.compose.swarm.host_paths import bind_mounts
from stack_specs.errors import FieldError, KeyPath, StackError, format_key_path

_MAX_LOCATED_DEPTH = 4
"""Length of a key path such as services.web.build.ssh. Longer paths get the line of their parent."""
_REGISTRY_CACHE = re.compile("(type=registry,ref=)?[^=,]+")


class _CommitTree:
    """Read-only view of a commit's files and the local files. Encrypted files are decrypted in memory."""

    def __init__(self, job: RenderJob, files: RepositoryFiles) -> None:
        self.root, self._files = os.path.realpath(CHECKOUT_DIRECTORY), files
        self.cwd = os.path.normpath(os.path.join(self.root, os.path.dirname(job.path)))
        self.env = {"PWD": self.cwd, **job.shell}
        self.local = {
            os.path.normpath(os.path.join(self.root, path)): file for path, file in job.local.files.items()
        }

    def read(self, path: str) -> bytes:
        """Return a file's contents. Raises OSError."""
        path = self._locate(path)
        if path in self.local:
            return StoredFile(self.local[path].data)
        if not is_within(self.root, path):
            raise OSError(errno.EINVAL, f"path is outside the repository. {UNCOMMITTED_REMEDY}")
        return self._files.read(f"/{os.path.relpath(path, self.root)}")

    def is_file(self, path: str) -> bool:
        """An optional file that a checkout may have counts, so that it is reported rather than skipped."""
        path = self._locate(path)
        if path in self.local or self._files.submodules.get(
            self._files.find_submodule(os.path.relpath(path, self.root))
        ):
            return True
        return os.path.isfile(path) if is_within(self.root, path) else is_subpath(path, self.root)

    def _locate(self, path: str) -> str:
        path = os.path.normpath(os.path.join(self.cwd, path))
        return real if path not in self.local and (real := os.path.realpath(path)) in self.local else path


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
    variable_files: tuple[str, ...] = ()
    service_env_files: Mapping[str, Sequence[EnvFile]] = {}
    included_environments: tuple[tuple[KeyPath, dict[str, str]], ...] = ()
    stored: StoredUse | None = None
    stored_files: Mapping[str, bytes] = {}
    other_name: str = ""
    """See `RenderedCommit.project_name`."""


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


def _select_project(job: RenderJob) -> ProjectOptions:
    return ProjectOptions(
        files=list_named_files(job.path, job.files),
        env_files=job.env_files,
        directory=job.project_directory,
        profiles=job.profiles,
    )


def find_first_file(job: RenderJob, files: RepositoryFiles) -> str:
    """Return the path of the first file that `up` loads from the extracted commit, or an empty string."""
    tree = _CommitTree(job, files)
    env = tree.env | job.local.stored.variables
    try:
        path = find_project_files(_select_project(job), tree, env, tree.cwd).paths[0]
    except NoProjectFiles:
        return ""
    except StackError as error:
        raise CliError(str(error)) from error
    if not is_within(tree.root, os.path.join(tree.cwd, path)):
        raise CliError(f"{path} is outside the repository")
    return os.path.relpath(os.path.join(tree.cwd, path), tree.root)


def parse_commit_project(job: RenderJob, files: RepositoryFiles) -> ParsedProject:
    """Load the Compose project of the extracted commit. Raises CliError."""
    tree, options = _CommitTree(job, files), _select_project(job)
    options = replace(options, files=[os.path.join(tree.cwd, name) for name in options.files])
    try:
        project = _load_project(job, replace(options, name=job.stack), tree)
        check_relative_binds(project)
    except StackError as error:
        raise CliError(str(error)) from error
    if not project.model.services and project.disabled:
        raise CliError("no service selected: all services have a profile. Enable one with --profile")
    parsed, name = flatten_project(project), job.stack
    if job.is_name_derived:
        with suppress(StackError):  # a checkout would not have a name either
            name = read_project_name(options, files=tree, env=tree.env, cwd=tree.cwd)
    # If nothing sets the name, it is that of the directory.
    if name in (job.stack, os.path.basename(project.directory)):
        return parsed
    # A sync cannot adopt the name, because the project would lose its volumes.
    warning = (
        f"the project name {name} in the repository is ignored, so this project is named {job.stack}. To "
        f"deploy {name} as a separate project with its own volumes, run `shoal up` with --git and "
        f"`-p {name}`. To keep this one, change the name in the repository to {job.stack}"
    )
    return replace(parsed, warnings=(warning, *parsed.warnings), other_name=name)


def _load_project(job: RenderJob, options: ProjectOptions, tree: _CommitTree) -> Project:
    """Nobody can read the files that the sync took from a checkout, so they stay as defaults."""
    if not job.local.stored.values:
        return read_project(options, files=tree, env=tree.env, cwd=tree.cwd)
    view = StoredView(job.local.stored, options, name=job.stack, files=tree, env=tree.env, cwd=tree.cwd)
    project = view.load()
    if names := view.list_contradictions(project, job.variables):
        warning = f"the stored value of {', '.join(names)} takes precedence over the sync's --env"
        return replace(project, warnings=(*project.warnings, warning))
    return project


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
        variable_files=project.variable_files,
        service_env_files=project.service_env_files,
        stored=project.stored,
        stored_files=project.stored_files,
        included_environments=tuple((path, dict(env)) for path, env in project.included_environments.items()),
    )


def _iter_key_paths(value: object, path: KeyPath = ()) -> Iterator[KeyPath]:
    yield path
    if len(path) < _MAX_LOCATED_DEPTH and isinstance(value, dict | list):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _iter_key_paths(child, (*path, key))


def restore_project(parsed: ParsedProject) -> Project:
    fields = msgspec.structs.asdict(parsed)
    del fields["other_name"]
    fields["included_environments"] = dict(parsed.included_environments)
    return Project(origins=_LocationTable(fields.pop("locations")), **fields)


def build_commit_project(
    context: ClientContext, job: PrepareJob, files: RepositoryFiles, holds: Holds
) -> tuple[RenderedStack, list[str]]:
    """Build the project's images, unless previewing. Return its manifest and the built services' names."""
    tree = _CommitTree(job.job, files)
    root = tree.root
    project = restore_project(msgspec.json.decode(job.content, type=ParsedProject))
    if not is_within(root, project.directory):
        raise CliError(f"the project directory of {job.job.path} is outside the repository")
    check_builds(project, root)
    buildable = build.get_buildable_services(project.model).keys()
    project = use_published_images(context, project)
    _add_local_files(project, tree)
    warnings = check_missing_content(project, list_builds(project), root, find_missing_content(files, root))
    for warning in warnings:
        context.warn_once(warning)
    untracked = {path for path, file in tree.local.items() if not file.base}
    mounted = prepare_files(
        context, project, Selection(confirm=lambda _: True), root=root, untracked=untracked
    )
    for transfer in () if job.is_preview else mounted.transfers:
        # Nothing would upload the files later if the commit counted as deployed.
        if transfer.comparison.can_retry and not transfer.source.is_empty:
            raise ApiError(503, f"cannot update {transfer.source.label}: {transfer.comparison.error}")
    if pulled := sorted(buildable - build.get_buildable_services(project.model).keys()):
        context.warn_once(
            f"{', '.join(pulled)}: using the published image, so changes to the source have no effect. To "
            "build each commit, set `pull_policy: build`"
        )
    read, services = tree.read, build.get_buildable_services(project.model)
    policies = replace(COMPOSE_POLICIES, prune=job.job.prune)
    if job.is_preview:
        images = built_images.dry_run_builds(context, project, services)
        if not all(map(has_build_tag, images.values())):
            # An image that has not been built cannot be pulled.
            policies = replace(policies, resolve_image="never")
    else:
        context.env = {
            **context.env,
            **fetch_build_environment(context, list_base_images(project), job.job.local.logins),
        }
        try:
            # The builder shares its cache mounts and its image names among all projects.
            arguments = {"BUILDKIT_CACHE_MOUNT_NS": job.job.stack} if job.job.is_restricted else {}
            images = build.build_all(
                context,
                project,
                services,
                holds,
                read=read,
                is_checkout=False,
                arguments=arguments,
                moves_names=not job.job.is_restricted,
            )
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


def _add_local_files(project: Project, tree: _CommitTree) -> None:
    """Write the local files that a mount or a build can see. The others stay in memory."""
    sources = [mount.source for service in project.model.services.values() for mount in bind_mounts(service)]
    for settings in list_builds(project).values():
        sources += filter(os.path.isabs, (settings.context, *settings.additional_contexts.values()))
    visible = {os.path.realpath(source) for source in sources if is_within(tree.root, source)}
    for path, file in tree.local.items():
        if any(is_subpath(path, source) for source in visible):
            add_local_file(tree.root, path, replace(file, data=project.stored_files.get(path, file.data)))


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


def list_base_images(project: Project) -> list[str]:
    """Return the images that the builds use and that may be private. Call `check_builds` first."""
    builds = list_builds(project).values()
    own = {
        normalize_image_name(service.image) for service in project.model.services.values() if service.build
    }
    images = {
        reference.image
        for item in builds
        for reference in iter_image_references(read_dockerfile(item), item.args)
    }
    images |= {
        text.partition("docker-image://")[2] for item in builds for text in item.additional_contexts.values()
    }
    return sorted(image for image in images if "/" in image and normalize_image_name(image) not in own)


def list_build_images(parsed: ParsedProject) -> tuple[str, ...]:
    """Return the images that a team's builds may read. Raises CliError for a setting that it may not use."""
    project = restore_project(parsed)
    check_builds(project, os.path.realpath(CHECKOUT_DIRECTORY))
    return list_readable_images(project, list_builds(project))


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
    implied = [os.path.join(context, ".dockerignore") for context in paths]
    # With a remote context, the Dockerfile is local only if its path is absolute.
    if not is_remote_context(build.context) or os.path.isabs(build.dockerfile):
        is_default = build.dockerfile in ("", "Dockerfile")
        for name in (build.dockerfile, *[default_dockerfile(build.context)] * is_default):
            paths.append(dockerfile := os.path.join(build.context, name))
            implied += (f"{path}.dockerignore" for path in (dockerfile, os.path.realpath(dockerfile)))
    paths += filter(os.path.islink, (*implied, *map(os.path.normpath, implied)))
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
