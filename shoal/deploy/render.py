"""Renders stack files into a manifest. `shoal.deploy.project.render` does the same for Compose projects."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import NamedTuple

from msgspec.structs import replace

from shoal.deploy.manifest import Manifest, Policies
from shoal.deploy.stack_source import InvalidStackError, RecordingEnvironment, build_stack_file
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion import convert
from stack_specs.errors import StackError
from stack_specs.loading import loader


class StackFiles(NamedTuple):
    """The paths of a stack's files, and a function that reads them."""

    paths: Sequence[str]
    """Later files override earlier ones."""
    read: Callable[[str], bytes]
    working_dir: str
    """Base directory for relative paths in the files."""


def render_stack(
    stack: str, files: StackFiles, env: Mapping[str, str], policies: Policies, options: DeploymentOptions
) -> Manifest:
    """Load the stack files without contacting a daemon. Raises InvalidStackError.

    The caller reports `objects.warnings`.
    """
    variables = RecordingEnvironment(env)
    read = cache(files.read)  # stdin can be read only once
    try:
        loaded = loader.load(
            files.paths,
            env=variables,
            read=read,
            working_dir=files.working_dir,
            relative_bind_remedy=_suggest_relative_bind_fix(options.source),
        )
        # A secret's variable is not recorded, because recorded variables are stored with the file.
        objects = convert.build_stack_requests(loaded, name=stack, read=read, env=env)
    except StackError as error:
        raise InvalidStackError(error) from error
    objects = replace(objects, warnings=(*loaded.warnings, *objects.warnings))
    sources = {path: read(path) for path in files.paths}
    file = build_stack_file(sources, files.working_dir, variables.accessed, objects, read)
    options = replace(options, restart_dependents=True)  # only those with `restart: true` in `depends_on`
    return Manifest(stack=stack, objects=objects, file=file, policies=policies, options=options)


def _suggest_relative_bind_fix(source: DeploymentSource) -> str:
    """Return the alternatives to a relative bind mount. Only the CLI has a directory, and so needs none."""
    if source is DeploymentSource.CLI:
        return ""
    command = (
        f"`{Suggestion('up --git')}`"
        if source is DeploymentSource.GIT
        else f"`{Suggestion('up')}` in its directory"
    )
    return (
        "the stack file's directory is not on the nodes. Use `configs` for files, a named volume for data, "
        f"or an absolute path on the node. To upload the files, deploy a Compose project with {command}"
    )
