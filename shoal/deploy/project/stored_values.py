"""Loads a project with its stored variables and files, for the CLI, the console and Git syncs alike.

The loader gets a view of the checkout in which the stored variables are the untracked `.env`, and each stored
file is at its path. Nothing is written to disk.
"""

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache

import msgspec
from msgspec.structs import replace

from shoal.client.connection.client import Client, escape_path_segment
from shoal.client.errors import ApiError
from shoal.deploy.project.variable_uses import find_service_uses
from shoal.deploy.stack_source import RecordingEnvironment, find_used_variables
from shoal_common.api.stacks.variables import ApplyOutcome, StoredUse, StoredValues, is_file_key
from shoal_common.api.variable_uses import ServiceUses
from stack_specs.compose.dotenv import StoredFile, decode_dotenv, format_dotenv
from stack_specs.compose.files import (
    FileReader,
    ProjectOptions,
    chain_env,
    find_project_files,
    read_compose_file,
)
from stack_specs.compose.interpolation import InterpolationError
from stack_specs.compose.model import Config, FileMount, Secret, Service
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_merged_files, read_project, read_project_name
from stack_specs.errors import StackError

_PATH_VARIABLES = ("HOME", "PWD")
"""They locate the checkout's files, so a stored value reaches only `env_file`."""
_SESSION_VARIABLES = (*_PATH_VARIABLES, "HOSTNAME", "LANG", "LC_ALL", "PATH", "SHELL", "TERM", "TZ", "USER")
"""Shells have their own, which say nothing about those of an `env_file`."""


def format_variables_path(project: str) -> str:
    return f"/shoal/stacks/{escape_path_segment(project)}/variables"


def fetch_stored_keys(client: Client, project: str) -> StoredValues:
    """Return the listing. It is empty if the daemon is in no cluster, or if the user cannot deploy.

    Raises ApiError if no manager can answer, because the project may well have stored values.
    """
    try:
        return msgspec.convert(client.get(format_variables_path(project)), StoredValues)
    except ApiError as error:
        has_none = error.status in (403, 404, 501) or error.has_code("not_in_swarm")
        if not has_none or error.has_code("restricted_variables"):
            raise
        return StoredValues()


def fetch_stored_values(client: Client, project: str) -> StoredValues:
    """Like `fetch_stored_keys`, with the values. The audit log records this."""
    if not (listing := fetch_stored_keys(client, project)).keys:
        return listing
    return msgspec.convert(client.post(f"{format_variables_path(project)}/read"), StoredValues)


def store_values(client: Client, project: str, values: Mapping[str, bytes | None]) -> StoredValues:
    """None removes a value. Returns the new listing."""
    body = {"Values": msgspec.to_builtins(values)}
    return msgspec.convert(client.post(format_variables_path(project), body), StoredValues)


def apply_values(client: Client, project: str, request: Mapping[str, object]) -> ApplyOutcome:
    """Give the project's services their waiting values, or preview that."""
    return msgspec.convert(client.post(f"{format_variables_path(project)}/apply", request), ApplyOutcome)


def keep_build_values_waiting(project: Project, stored: StoredValues, unbuilt: Iterable[str]) -> Project:
    """Keep a deployment from counting the new values of images that it does not build as deployed."""
    if (use := project.stored) is None:
        return project
    services = (use.services.get(f"{project.model.name}_{key}", ServiceUses()) for key in unbuilt)
    built = {key for service in services for key in service.build}
    if not (keys := sorted(built & {*stored.waiting, *stored.unused})):
        return project
    warning = f"images are not built here, so they lack the new value of {', '.join(keys)}"
    use = replace(use, overridden=tuple(sorted({*use.overridden, *keys})))
    return replace(project, stored=use, warnings=(*project.warnings, warning))


class StoredView:
    """A checkout's files and variables, with the stored ones in their place."""

    def __init__(
        self,
        stored: StoredValues,
        options: ProjectOptions,
        *,
        name: str,
        files: FileReader,
        env: Mapping[str, str],
        cwd: str,
        overrides: Mapping[str, str] = {},
        is_committed: Callable[[str], bool] = lambda _: True,
    ) -> None:
        """A `.env` file that `is_committed` supplies defaults. Raises StackError."""
        self._stored, self._files, self._overrides, self.cwd = stored, files, overrides, cwd
        self._variables = {key: overrides.get(key, value) for key, value in stored.variables.items()}
        self._shell = RecordingEnvironment(chain_env(overrides, env))
        self._own = RecordingEnvironment(
            {k: v for k, v in self._variables.items() if k not in _PATH_VARIABLES}
        )
        self.env = chain_env(self._own, self._shell)
        self._contents: dict[str, bytes] = {}
        is_kept = cache(lambda path: files.is_file(path) and is_committed(path))

        # The project directory is not known yet, and an untracked file must not choose it.
        self._is_hidden: Callable[[str], bool] = lambda path: (
            bool(self._variables) and path.endswith("/.env") and not is_kept(path)
        )
        found = find_project_files(options, self, self.env, cwd)
        directory = found.directory.path
        self._is_hidden = lambda _: False
        roots = {directory, cwd} if "COMPOSE_FILE" in found.env and not options.files else {directory}
        self.dotenv_paths = sorted(os.path.join(root, ".env") for root in roots if self._variables)
        self.replaced_paths = [path for path in self.dotenv_paths if not is_kept(path)]
        for path in self.dotenv_paths:
            defaults = _read_text(path, files) + "\n" if is_kept(path) else ""
            self._contents[path] = (defaults + format_dotenv(self._variables)).encode(
                errors="surrogateescape"
            )
        self._keys = {
            os.path.normpath(f"{directory}/{key}"): key for key in stored.values if is_file_key(key)
        }
        self._contents |= {path: stored.values[key] for path, key in self._keys.items()}

        self.is_named = bool(options.name)
        # An explicit name would skip the check that an inferred one belongs to these files.
        self.options = replace(options, name=name)
        with suppress(StackError):
            if options.name or read_project_name(options, files=self, env=self.env, cwd=cwd) == name:
                self.options = options

    def _locate(self, path: str) -> str:
        return os.path.normpath(os.path.join(self.cwd, path))

    def read(self, path: str) -> bytes:
        data = self._contents.get(self._locate(path))
        return self._files.read(path) if data is None else StoredFile(data)

    def is_file(self, path: str) -> bool:
        return self._locate(path) in self._contents or (
            self._files.is_file(path) and not self._is_hidden(path)
        )

    def load(self, reader: Callable[..., Project] = read_project) -> Project:
        """Raises StackError."""
        project = reader(self.options, files=self, env=self.env, cwd=self.cwd)
        self._check_files(project)
        project = _mount_as_secrets(project, self._contents)
        model, environment = project.model, project.environment
        items: tuple[Secret | Config, ...] = (*model.secrets.values(), *model.configs.values())
        named = find_used_variables(project.source_text(), environment)
        named |= {item.environment: item.environment in environment for item in items if item.environment}
        paths = {*(item.file for item in items), *(file.path for file in project.env_files)}
        used = {*self._own.accessed, *(key for path, key in self._keys.items() if path in paths)}
        if not paths.isdisjoint(self.dotenv_paths):
            used |= self._variables.keys() - _SESSION_VARIABLES
        overridden = {key for key, value in self._stored.variables.items() if self._variables[key] != value}
        from_shell = self._shell.accessed.keys() - {
            *self._variables,
            *_PATH_VARIABLES,
            "COMPOSE_PROJECT_NAME",
        }
        use = StoredUse(
            change_id=self._stored.change_id,
            used=tuple(sorted(used)),
            overridden=tuple(sorted(overridden)),
            from_shell=tuple(sorted(from_shell | overridden)),
            unset=tuple(name for name, is_set in named.items() if not is_set),
            services=self._find_uses(project),
        )
        variable_files = tuple(path for path in project.variable_files if path not in self.replaced_paths)
        return replace(project, stored=use, stored_files=self._contents, variable_files=variable_files)

    def _find_uses(self, project: Project) -> dict[str, ServiceUses]:
        try:
            tree = read_merged_files(self.options, files=self, env=self.env, cwd=self.cwd)
            return find_service_uses(project, tree, self.read, self._stored.values)
        except StackError, InterpolationError:  # as when a variable selects the file to include
            return find_service_uses(project, {}, self.read, self._stored.values)

    def list_contradictions(self, project: Project, other: Mapping[str, str]) -> list[str]:
        """Return the stored variables that the project uses, and to which `other` gives another value."""
        used = self._variables.keys() & (project.stored.used if project.stored else ())
        values = ((name, self._variables[name]) for name in sorted(used - self._overrides.keys()))
        return [name for name, value in values if other.get(name, value) != value]

    def _check_files(self, project: Project) -> None:
        for name in project.sources:
            # Its text would be shown to everyone who can view the project.
            if os.path.normpath(os.path.join(project.directory, name)) in self._contents:
                raise _file_error(name, "a Compose file cannot be stored", "unset it, and commit the file")
        if any(file.format == "raw" and file.path in self.dotenv_paths for file in project.env_files):
            for name, value in self._variables.items():
                if format_dotenv({name: value}) != f"{name}={value}\n":
                    problem = f"the stored value of {name} needs quotes, which `format: raw` would keep"
                    raise _file_error(".env", problem, "remove that format from `env_file`")


def _file_error(path: str, problem: str, remedy: str) -> StackError:
    return StackError(file=path, line=None, path=(), problem=problem, remedy=remedy)


def _read_text(path: str, files: FileReader) -> str:
    try:
        return decode_dotenv(read_compose_file(path, path, files))
    except ValueError as error:
        raise _file_error(path, str(error), "") from error


def _mount_as_secrets(project: Project, contents: Mapping[str, bytes]) -> Project:
    """Turn each bind mount of a stored file into a secret. The checkout's file may be another project's."""
    model, secrets = project.model, dict(project.model.secrets)

    def convert(service: Service) -> Service:
        volumes, mounts = [], [*service.secrets]
        for volume in service.volumes:
            if volume.type != "bind" or (path := os.path.normpath(volume.source)) not in contents:
                volumes.append(volume)
                continue
            relative = os.fsencode(os.path.relpath(path, project.directory))
            key = f"stored-{hashlib.sha256(relative).hexdigest()[:8]}"
            secrets[key] = Secret(name=f"{model.name}_{key}", file=path)
            mounts.append(FileMount(source=key, target=volume.target))
        return replace(service, volumes=volumes, secrets=mounts)

    services, disabled = (
        {k: convert(v) for k, v in group.items()} for group in (model.services, project.disabled)
    )
    return replace(project, model=replace(model, services=services, secrets=secrets), disabled=disabled)
