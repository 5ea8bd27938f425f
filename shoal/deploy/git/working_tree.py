"""Finds, on the client, what a deployment from the user's checkout uses and a clone would lack.

The project is loaded as usual, while its reads of files and variables are recorded.
"""

import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from shoal.client.errors import CliError
from shoal.deploy.git_query import (
    ask_git,
    get_label,
    require_answer,
)
from shoal.deploy.manifest import Policies
from shoal.deploy.project.files.git import read_git_file
from shoal.deploy.project.files.sources import Checkout
from shoal.deploy.project.files.work_tree import find_work_tree
from shoal.deploy.render import StackFiles, render_stack
from shoal.deploy.stack_source import RecordingEnvironment, find_used_variables
from shoal_common.api.stacks.deployments import DeploymentOptions
from shoal_common.api.stacks.gitops import is_same_repository
from shoal_common.api.stacks.local_files import LocalFile, LocalFilesUpdate
from shoal_common.api.stacks.project_files import Entry
from shoal_common.api.storage.sticky_paths import is_subpath
from stack_specs.compose.files import ProjectOptions, chain_env, find_project_files
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_project, read_project_name
from stack_specs.errors import FieldError, StackError
from stack_specs.syntax.encrypted_files import AGE_HEADERS
from stack_specs.syntax.limits import read_limited

MAX_MOUNTED_BYTES = 100 * 1024
"""A larger uncommitted file that is mounted by itself is data rather than a setting."""


class _RecordingFiles:
    def __init__(self, cwd: str) -> None:
        self._cwd = cwd
        self.paths: set[str] = set()

    def read(self, path: str) -> bytes:
        path = os.path.normpath(os.path.join(self._cwd, path))
        self.paths.add(path)
        if not os.path.exists(path):
            return b""  # the sync may have it, and reports it otherwise
        with open(path, "rb") as file:
            data = read_limited(file)
        return b"" if data.startswith(AGE_HEADERS) else data  # only the managers have the key

    def is_file(self, path: str) -> bool:
        return os.path.isfile(os.path.join(self._cwd, path))


class WorkingTree:
    """The Git checkout in `root`. The `directory` arguments are relative to it."""

    def __init__(self, root: str, shell: Mapping[str, str], variables: Mapping[str, str]) -> None:
        """`variables` are those of --env."""
        self.root, self._shell, self._variables = root, shell, variables

    def has_remote(self, url: str) -> bool:
        remotes = os.fsdecode(
            require_answer(ask_git(self.root, "remote", "--verbose"), "where this checkout is from")
        ).splitlines()
        return any(is_same_repository(url, word) for line in remotes for word in line.split()[1:2])

    def has_commit(self, commit: str) -> bool:
        return commit.isalnum() and isinstance(ask_git(self.root, "cat-file", "-e", commit), bytes)

    def read_project_name(self, directory: str, options: ProjectOptions) -> str:
        """Return the name that `up` would use, or an empty string if it would find no project."""
        cwd = os.path.normpath(os.path.join(self.root, directory))
        if not all(os.path.isfile(os.path.join(cwd, name)) for name in options.files):
            return ""
        with suppress(StackError):
            env = chain_env(self._variables, self._shell)
            return read_project_name(options, files=_RecordingFiles(cwd), env=env, cwd=cwd)
        return ""

    def scan_project(
        self, directory: str, options: ProjectOptions, *, include_mounts: bool
    ) -> tuple[Project, LocalFilesUpdate]:
        """Raises CliError if the project is invalid."""
        cwd = os.path.normpath(os.path.join(self.root, directory))
        files, shell = _RecordingFiles(cwd), RecordingEnvironment(self._shell)
        try:
            env = chain_env(self._variables, {"PWD": cwd}, shell)
            project = read_project(options, files=files, env=env, cwd=cwd)
            mounted = [bind.source for bind in Checkout(project, self.root).iter_binds() if bind.is_enabled]
        except (StackError, FieldError) as error:
            raise CliError(str(error)) from error
        secrets, configs = project.model.secrets.values(), project.model.configs.values()
        for name in (*(item.environment for item in secrets), *(item.environment for item in configs)):
            env.get(name)
        # The loader always asks for these.
        shell.accessed.pop("COMPOSE_PROJECT_NAME", None)
        if "HOME" not in find_used_variables(project.source_text(), {}) and not any(
            project.relative_binds.values()
        ):
            shell.accessed.pop("HOME", None)
        sources = {os.path.normpath(os.path.join(project.directory, name)) for name in project.sources}
        others = [item.file for item in configs] + [
            source.absolute
            for source in mounted
            if include_mounts and source.kind == "file" and os.path.getsize(source.real) <= MAX_MOUNTED_BYTES
        ]
        # An edit of a tracked config is work in progress, whereas env files often have placeholders.
        found = {
            path: None if file and file.base else file for path, file in self.read_files(others).items()
        } | self.read_files((files.paths - sources) | {item.file for item in secrets})
        variables = self._omit_exported(shell.accessed, options, cwd)
        return project, LocalFilesUpdate(files=found, variables=variables)

    def _omit_exported(self, shell: Mapping[str, str], options: ProjectOptions, cwd: str) -> dict[str, str]:
        """Return the variables that don't merely repeat `.env`, as direnv and Makefiles make them do.

        A stored copy would override every later change to that file.
        """
        kept = dict(shell)
        for name, value in shell.items():
            others = {key: text for key, text in kept.items() if key != name}
            with suppress(StackError):
                env = chain_env(self._variables, {"PWD": cwd}, others)
                if find_project_files(options, _RecordingFiles(cwd), env, cwd).env.get(name) == value:
                    kept = others
        return kept

    def scan_stack(self, directory: str, stack: str, names: Iterable[str]) -> LocalFilesUpdate:
        """Raises CliError if the stack files are invalid."""
        paths = [os.path.normpath(os.path.join(self.root, directory, name)) for name in names]
        files, shell = _RecordingFiles(self.root), RecordingEnvironment(self._shell)
        source = StackFiles(paths, files.read, os.path.dirname(paths[0]))
        render_stack(stack, source, chain_env(self._variables, shell), Policies(), DeploymentOptions())
        inside = (path for path in files.paths - {*paths} if is_subpath(path, self.root))
        # A path that starts with one of these does not exist on the nodes.
        variables = {name: value for name, value in shell.accessed.items() if name not in ("HOME", "PWD")}
        return LocalFilesUpdate(files=self.read_files(inside), variables=variables)

    def read_files(self, paths: Iterable[str]) -> dict[str, LocalFile | None]:
        """Return the files that exist, by their path in the repository. A committed one is None."""
        found: dict[str, LocalFile | None] = {}
        for path in sorted(filter(os.path.isfile, paths)):
            if not is_subpath(path, self.root):
                # The files may name it in either way.
                found |= dict.fromkeys((path, os.path.relpath(path, self.root)), read_local_file(path))
                continue
            real = os.path.realpath(path)
            is_own_link = os.path.islink(path) and not _find_blob(path)
            own = real if is_subpath(real, self.root) and not is_own_link else path
            file, base = read_local_file(own), _find_blob(own)
            committed = _ask_about(own, "cat-file", "blob", base) if base else None
            is_committed = committed in (file.data, file.data.replace(b"\r\n", b"\n"))
            found[os.path.relpath(own, self.root)] = None if is_committed else replace(file, base=base)
        return found


def find_root() -> str:
    """Return the root of the checkout that contains the working directory, or an empty string."""
    return os.fsdecode(get_label(ask_git(".", "rev-parse", "--show-toplevel"))).removesuffix("\n")


def read_local_file(path: str) -> LocalFile:
    try:
        with open(path, "rb") as file:
            status, data = os.fstat(file.fileno()), read_limited(file)
    except OSError as error:
        raise CliError(f"cannot read {path}: {error.strerror}") from error
    mode, real = status.st_mode & 0o777, os.path.realpath(path)
    if (work_tree := find_work_tree(os.path.dirname(real))) and not work_tree.has_modes:
        mode = read_git_file(real, Entry(b"", "file", mode)).mode
    age = max(time.time_ns() - status.st_mtime_ns, 0)
    return LocalFile(data=data, mode=mode, uid=status.st_uid, gid=status.st_gid, age=age)


def _find_blob(path: str) -> str:
    return (
        _ask_about(path, "rev-parse", "--verify", "-q", f"HEAD:./{os.path.basename(path)}").decode().strip()
    )


def _ask_about(path: str, *arguments: str) -> bytes:
    return require_answer(ask_git(os.path.dirname(path), *arguments), f"whether {path} is committed")
