"""Subprocess that parses the files of a commit. Reads a `RenderJob` and writes a `RenderedCommit`.

The daemon runs this module in the repository directory. The files are untrusted and can consume a lot of time
and memory, so a resource limit stops this process rather than the daemon. It is given no API address and no
registry credentials.
"""

import os
import resource
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from posixpath import dirname

import msgspec
from msgspec.structs import replace
from yaml.reader import ReaderError

from shoal.client.errors import CliError
from shoal.deploy.git.checkout import list_tree
from shoal.deploy.git.files import CHECKOUT_DIRECTORY, RepositoryFiles
from shoal.deploy.git.messages import RenderedCommit, RenderJob
from shoal.deploy.git.sanitize import sanitize_message
from shoal.deploy.manifest import Policies
from shoal.deploy.render import StackFiles, render_stack
from shoal.deploy.stack_source import find_used_variables
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.api.stacks.gitops import list_named_files
from stack_specs.compose.files import DEFAULT_FILE_NAMES
from stack_specs.paths import resolve_path
from stack_specs.syntax.limits import MAX_MEMORY
from stack_specs.syntax.yaml_text import decode_yaml
lazy from shoal.deploy.git.project import find_first_file, list_build_images, parse_commit_project

_MAX_SUGGESTIONS = 3
"""Maximum number of alternative files suggested in an error."""


def render_commit(job: RenderJob, files: RepositoryFiles) -> RenderedCommit:
    """Return the file's path, text and variables, with its parsed content or the reason for rejection."""
    result = RenderedCommit()
    try:
        files.check_local_files()
        if job.is_project:
            files.extract(os.path.realpath(CHECKOUT_DIRECTORY))
        if not job.path:
            names = list_tree(job.commit)
            job = replace(job, path=next((name for name in DEFAULT_FILE_NAMES if name in names), ""))
        path = _find_first_file(job, files)
        if path in job.local.files:  # its text would be shown
            raise CliError(f"{path} is not committed")
        try:
            source = files.read(f"/{path}")
        except FileNotFoundError, IsADirectoryError:
            raise CliError(format_missing_file(path, [*list_tree(job.commit)])) from None
        except OSError as error:
            result = RenderedCommit(path=path)
            raise CliError(f"{path}: {error.strerror}") from error
        result = RenderedCommit(path=path)
        with suppress(ReaderError):  # the parser reports it
            text = decode_yaml(source)
            variables = find_used_variables(text, job.shell | job.local.stored.variables)
            result = replace(result, text=text, variables=variables)
        result = _parse(job, files, result)
    except CliError as error:
        refusal = sanitize_message(error.message, job)
        return replace(result, refusal=refusal, is_submodule_missing=files.is_submodule_missing)
    return replace(result, warnings=tuple(sanitize_message(text, job) for text in result.warnings))


def _find_first_file(job: RenderJob, files: RepositoryFiles) -> str:
    if job.is_project and job.path.endswith("/"):
        return find_first_file(job, files) or job.path.removeprefix("./")
    return next(iter(_list_stack_files(job)), job.path).lstrip("/")


def _list_stack_files(job: RenderJob) -> list[str]:
    return [resolve_path(name, f"/{dirname(job.path)}") for name in list_named_files(job.path, job.files)]


def _parse(job: RenderJob, files: RepositoryFiles, result: RenderedCommit) -> RenderedCommit:
    """Add a parsed project or a stack's manifest to the result. Raises CliError."""
    if job.is_project:
        project = parse_commit_project(job, files)
        return replace(
            result,
            content=msgspec.Raw(msgspec.json.encode(project)),
            warnings=project.warnings,
            project_name=project.other_name,
            build_images=list_build_images(project) if job.is_restricted else (),
            has_builds=any(service.build for service in project.model.services.values()),
        )
    paths = _list_stack_files(job)
    # Use only the stack's variables. The daemon's environment must not leak into repository files.
    manifest = render_stack(
        job.stack,
        StackFiles(paths, files.read, dirname(paths[0])),
        job.shell,
        Policies(prune=job.prune, rotate=True),
        DeploymentOptions(source=DeploymentSource.GIT),
    )
    return replace(
        result, content=msgspec.Raw(msgspec.json.encode(manifest)), warnings=manifest.objects.warnings
    )


def format_missing_file(path: str, names: Sequence[str]) -> str:
    """Return the error message for a missing Compose file, with suggestions."""
    message = (
        f"file {path} not found in the repository" if path else "no compose.yaml found in the repository root"
    )
    if path.endswith("/"):
        message = f"no compose.yaml found in {path} in the repository"
    elif any(name.startswith(f"{path}/") for name in names):
        return f"{path} is a directory. Specify a file in it, or for a Compose project, {path}/"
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
    with closing(RepositoryFiles(job)) as files, suppress(MemoryError):
        output = msgspec.json.encode(render_commit(job, files))
    sys.stdout.buffer.write(output)


if __name__ == "__main__":
    main()
