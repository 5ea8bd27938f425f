"""Subprocess that parses the files of a commit. Reads a `RenderJob` and writes a `RenderedCommit`.

The daemon runs this module in the repository directory. The files are untrusted and can consume a lot of time
and memory, so a resource limit stops this process rather than the daemon. It is given no API address and no
registry credentials.
"""

from __future__ import annotations

import os
import resource
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from posixpath import dirname

import msgspec
from msgspec.structs import replace

from shoal.client.errors import CliError
from shoal.deploy.git.checkout import list_tree
from shoal.deploy.git.files import RepositoryFiles
from shoal.deploy.git.messages import RenderedCommit, RenderJob
from shoal.deploy.manifest import Policies
from shoal.deploy.render import StackFiles, render_stack
from shoal.deploy.stack_source import find_used_variables
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from stack_specs.compose.files import DEFAULT_FILE_NAMES

MAX_MEMORY = 512 * 1024 * 1024
"""In bytes. Excludes mapped files, such as Git's pack files."""
_MAX_SUGGESTIONS = 3
"""Maximum number of alternative files suggested in an error."""


def render_commit(job: RenderJob, files: RepositoryFiles) -> RenderedCommit:
    """Return the file's path, text and variables, with its parsed content or the reason for rejection."""
    names = () if job.path else list_tree(job.commit)
    path = job.path or next((name for name in DEFAULT_FILE_NAMES if name in names), "")
    try:
        text = files.read(f"/{path}").decode("utf-8", "replace") if path else None
    except (FileNotFoundError, IsADirectoryError):
        text = None
    except OSError as error:
        return RenderedCommit(path=path, refusal=f"{path}: {error.strerror}")
    if text is None:
        return RenderedCommit(refusal=format_missing_file(path, [*list_tree(job.commit)]))
    result = RenderedCommit(path=path, text=text, variables=find_used_variables(text, job.variables))
    try:
        content, warnings = _parse(replace(job, path=path), files)
    except CliError as error:
        return replace(result, refusal=error.message)
    return replace(result, content=msgspec.Raw(msgspec.json.encode(content)), warnings=warnings)


def _parse(job: RenderJob, files: RepositoryFiles) -> tuple[object, tuple[str, ...]]:
    """Return a parsed project or a stack's manifest, and the warnings. Raises CliError."""
    if job.is_project:
        from shoal.deploy.git.project import parse_commit_project  # noqa: PLC0415 - needed only for Compose projects

        project = parse_commit_project(job, files)
        return project, project.warnings
    path = f"/{job.path}"
    # Use only the stack's variables. The daemon's environment must not leak into repository files.
    manifest = render_stack(
        job.stack,
        StackFiles((path,), files.read, dirname(path)),
        job.variables,
        Policies(prune=job.prune, rotate=True),
        DeploymentOptions(source=DeploymentSource.GIT),
    )
    return manifest, manifest.objects.warnings


def format_missing_file(path: str, names: Sequence[str]) -> str:
    """Return the error message for a missing Compose file, with suggestions."""
    message = (
        f"file {path} not found in the repository" if path else "no compose.yaml found in the repository root"
    )
    suffixes = tuple(f"/{name}" for name in (*DEFAULT_FILE_NAMES, os.path.basename(path)) if name)
    suggestions = [name for name in names if f"/{name}".endswith(suffixes)]
    if suggestions:
        return f"{message}. Did you mean {' or '.join(suggestions[:_MAX_SUGGESTIONS])}?"
    if "Dockerfile" in names:
        return (
            f"{message}. To build the Dockerfile, commit a Compose file containing `services: {{web: "
            "{build: ., ports: ['8080:80']}}`"
        )
    return f"{message}. Commit a Compose file that defines your services"


def main() -> None:
    resource.setrlimit(resource.RLIMIT_DATA, (MAX_MEMORY, MAX_MEMORY))
    job = msgspec.json.decode(sys.stdin.buffer.read(), type=RenderJob)
    refusal = (
        f"the commit's files need more than {MAX_MEMORY >> 20} MiB of memory to parse. Make them smaller"
    )
    output = msgspec.json.encode(RenderedCommit(refusal=refusal))
    with closing(RepositoryFiles(job.commit, job.age_key)) as files, suppress(MemoryError):
        output = msgspec.json.encode(render_commit(job, files))
    sys.stdout.buffer.write(output)


if __name__ == "__main__":
    main()
