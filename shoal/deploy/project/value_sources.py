"""Finds the file that each of a project's variables, secrets and configs comes from, and that file's age.

The managers decide what follows from that. See `shoal.deploy.planner.stale_values`.
"""

import hashlib
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress

from msgspec.structs import replace

from shoal.client.util.ci import is_ci_job
from shoal.deploy.manifest import ValueSource
from shoal.deploy.project.files import git
from shoal.deploy.project.files.sync import Transfer
from shoal.deploy.stack_source import find_used_variables
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.project_files import IGNORED, get_parent
from stack_specs.compose import dotenv
from stack_specs.compose.model import EnvFile
from stack_specs.compose.project import Project
from stack_specs.conversion.requests import StackRequests
from stack_specs.syntax import envfile
from stack_specs.syntax.limits import SizeBudget

Read = Callable[[str], bytes]
_MAX_JOB_AGE = 3600 * SECOND
"""A CI job may write its files, and then wait while an earlier job deploys."""
_MAX_IGNORED_FILES = 100
"""For each read-only mount."""


def list_value_sources(
    project: Project,
    objects: StackRequests,
    embedded: Mapping[str, str],
    read: Read,
    shell: Mapping[str, str] | None,
    *,
    transfers: Iterable[Transfer] = (),
) -> tuple[ValueSource, ...]:
    """`embedded` has the paths of the mounted files that become secrets or configs, by the object's name.

    `shell` has the client's own variables. It is None for a Git sync, whose files have no age.
    """

    @project.with_stored_files
    def read_again(path: str) -> bytes:
        # A pipe, as in `--env-file <(vault ...)`, can be read only once.
        return read(path) if shell is None or os.path.isfile(path) else b""

    referenced = set[str]()
    stored = () if project.stored is None else project.stored.used
    sources = [*_iter_env_files(project, read_again, referenced)]
    sources += _iter_variables(project, read_again, referenced, {*(shell or ()), *stored})
    model = project.model
    secrets = {**embedded, **{item.name: item.file for item in model.secrets.values()}}
    configs = {**embedded, **{item.name: item.file for item in model.configs.values()}}
    sources += (
        ValueSource(kind="secret", scope=item.name, file=secrets.get(item.name, ""))
        for item in objects.secrets
    )
    sources += (
        ValueSource(kind="config", scope=item.name, file=configs.get(item.name, ""))
        for item in objects.configs
    )
    paths = () if shell is None else {source.file for source in sources if os.path.isfile(source.file)}
    statuses = git.read_statuses(path for path in paths if path not in project.stored_files)

    def add_age(source: ValueSource) -> ValueSource:
        status = statuses.get(source.file, "tracked")
        # Other configs are code, which any checkout replaces.
        is_private = source.kind != "config" or ".env" in os.path.basename(source.file)
        if status == "ignored" or (status == "untracked" and is_private):
            with suppress(OSError):
                age = time.time_ns() - os.stat(source.file).st_mtime_ns
                if is_ci_job(shell or {}) and age < _MAX_JOB_AGE:
                    age = 0
                return replace(source, file=_name_file(project, source.file), age=max(age, 0))
        return replace(source, file="")

    copies = (transfer for transfer in transfers if not transfer.tree.is_writable)
    mounted = (source for copy in copies for source in _iter_ignored_files(copy, has_ages=shell is not None))
    return (*map(add_age, sources), *mounted)


def _iter_ignored_files(copy: Transfer, *, has_ages: bool) -> Iterator[ValueSource]:
    """Yield the ignored files of a read-only mount. Its ignored subdirectories hold generated files."""
    ignored = {path: entry for path, entry in copy.entries.items() if path and entry.flags & IGNORED}
    paths = (
        path for path, entry in ignored.items() if entry.kind == "file" and get_parent(path) not in ignored
    )
    is_changed = copy.comparison.image != copy.listing.base_image
    for path in sorted(paths)[:_MAX_IGNORED_FILES]:
        name = os.fsencode(copy.tree.get_project_path(path)).decode(errors="replace")
        age = max(time.time_ns() - ignored[path].mtime * SECOND, 0) if has_ages and is_changed else None
        digest = hashlib.sha256(ignored[path].content).hexdigest()
        yield ValueSource(kind="config", values={name: digest}, file=name, age=age)


def _iter_env_files(project: Project, read: Read, referenced: set[str]) -> Iterator[ValueSource]:
    """Also add the project's variables that the files refer to, which have their own source."""

    def look_up(name: str) -> str | None:
        if name not in project.environment:
            return None
        referenced.add(name)
        return f"${{{name}}}"

    for file in {file.path: file for file in project.env_files}.values():
        if (values := _parse(file, read, look_up)) is not None:
            scope = _name_file(project, file.path)
            yield ValueSource(kind="env_file", scope=scope, values=values, file=file.path)


def _iter_variables(
    project: Project, read: Read, referenced: Collection[str], shell: Collection[str]
) -> Iterator[ValueSource]:
    model, environment = project.model, project.environment
    used = {*referenced, *find_used_variables(project.source_text(), environment)}
    used |= {item.environment for item in model.secrets.values() if item.environment}
    used |= {item.environment for item in model.configs.values() if item.environment}
    builds: dict[str | None, tuple[str, ...]] = {}
    for key, service in model.services.items():
        arguments = service.build.args if service.build else {}
        # These may be passed through, as in `environment: [TOKEN]`.
        settings = (*service.environment.items(), *arguments.items())
        used |= {name for name, value in settings if value == environment.get(name)}
        builds |= {value: (*builds.get(value, ()), f"{model.name}_{key}") for value in arguments.values()}

    # An unset variable is missing from the first file.
    first = next(iter(project.variable_files), "")
    origins = {name: "" if name in environment else first for name in used}
    included: dict[str, str] = {}
    for path in project.variable_files:
        parsed = _parse(
            EnvFile(path=path), read, lambda name: "\0" if name in shell else environment.get(name)
        )
        for name, value in (parsed or {}).items():
            if (
                name in used
                and name not in shell
                and "\0" not in value
                and environment.get(name, value) == value
            ):
                origins[name], included[name] = path, value
    for path in sorted({*origins.values()}):
        values = {n: environment.get(n, included.get(n)) for n in sorted(used) if origins[n] == path}
        built = {name: builds[value] for name, value in values.items() if value and value in builds}
        yield ValueSource(kind="variables", values=values, builds=built, file=path)


def _parse(file: EnvFile, read: Read, look_up: Callable[[str], str | None]) -> dict[str, str] | None:
    with suppress(OSError, ValueError):  # it may be optional
        if file.format == "raw":
            return dict(envfile.parse_env_file(read(file.path), {}))
        return dotenv.parse_dotenv(read(file.path), look_up, {}, lambda *_: None, SizeBudget())
    return None


def _name_file(project: Project, path: str) -> str:
    return os.fsencode(os.path.relpath(path, project.directory)).decode(errors="replace")
