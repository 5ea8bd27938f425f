"""Parse and render a Compose file edited in the console, like `shoal up`.

The console has only the file's text, not the project directory. Built images and read-only mounts of project
files are therefore carried over from the deployed services.
"""

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from shoal.client.context import ClientContext
from shoal.deploy.manifest import Policies
from shoal.deploy.pending import RenderedStack
from shoal.deploy.project.published_images import use_published_images
from shoal.deploy.project.relative_binds import check_relative_binds
from shoal.deploy.project.render import UpOptions, convert_with_images, render_project
from shoal.deploy.project.stored_values import StoredView, keep_build_values_waiting
from shoal_common.api.stacks.deployments import DeploymentSource
from shoal_common.api.stacks.variables import StoredValues
from stack_specs.compose.files import ProjectOptions
from stack_specs.compose.model import Config, Secret
from stack_specs.compose.project import Project
from stack_specs.compose.project_loader import read_project
from stack_specs.conversion.requests import StackRequests

VIRTUAL_DIR = "/project"
"""Placeholder project directory, used to recognize project-relative paths."""
VIRTUAL_FILE = f"{VIRTUAL_DIR}/compose.yaml"
ReadFile = Callable[[str], bytes]


class _VirtualFiles:
    """File source that serves the edited Compose file and its accompanying files."""

    def __init__(self, text: str, read: ReadFile) -> None:
        self._text, self._read = text.encode(), read

    def read(self, path: str) -> bytes:
        return self._text if path == VIRTUAL_FILE else self._read(path)

    def is_file(self, path: str) -> bool:
        return path == VIRTUAL_FILE


class EditedProject(NamedTuple):
    """A project parsed from a Compose file edited in the console."""

    project: Project
    read: ReadFile
    """Reads an accompanying file."""

    def __len__(self) -> int:
        """Return the number of services."""
        return len(self.project.model.services)


def parse_edited_project(
    text: str,
    name: str,
    variables: Mapping[str, str],
    read: ReadFile,
    *,
    stored: StoredValues | None = None,
    existing: Mapping[str, Collection[str]] = {},
) -> EditedProject:
    """Parse the edited file. Raises StackError or InvalidStackError if it is invalid.

    `existing` has the names of the project's secrets and configs, by kind.
    """
    choice, files = ProjectOptions(files=(VIRTUAL_FILE,), name=name), _VirtualFiles(text, read)
    if stored is not None and stored.values:
        view = StoredView(stored, choice, name=name, files=files, env=variables, cwd=VIRTUAL_DIR)
        project = view.load()
        project = keep_build_values_waiting(project, stored, project.model.services)
    else:
        project = read_project(choice, files=files, env=variables, cwd=VIRTUAL_DIR)
    project = _keep_existing_data(project, existing)
    check_relative_binds(project)
    convert_with_images(project, {}, read)  # finds unsupported keys and missing files
    return EditedProject(project, read)


def convert_text(text: str, name: str, variables: Mapping[str, str], read: ReadFile) -> StackRequests:
    """Return the requests for a Compose file, without any checks. Raises StackError or InvalidStackError."""
    choice, files = ProjectOptions(files=(VIRTUAL_FILE,), name=name), _VirtualFiles(text, read)
    project = read_project(choice, files=files, env=variables, cwd=VIRTUAL_DIR)
    return convert_with_images(project, {}, read).requests


def _keep_existing_data(project: Project, existing: Mapping[str, Collection[str]]) -> Project:
    """Use a deployed secret or config as it is if its variable has no value."""
    model, warnings = project.model, [*project.warnings]

    def keep[Item: (Secret, Config)](kind: str, item: Item) -> Item:
        is_unset = item.environment and item.environment not in project.environment
        if not is_unset or item.name not in existing.get(kind, ()):
            return item
        warnings.append(f"{kind} {item.name} is unchanged: set {item.environment} to update it")
        return replace(item, environment="", external=True)

    secrets = {key: keep("secret", item) for key, item in model.secrets.items()}
    configs = {key: keep("config", item) for key, item in model.configs.items()}
    return replace(project, model=replace(model, secrets=secrets, configs=configs), warnings=tuple(warnings))


def render_edited_project(context: ClientContext, edited: EditedProject, policies: Policies) -> RenderedStack:
    """Return the manifest of the edited project. Raises CliError."""
    project = use_published_images(context, edited.project)
    policies = replace(
        policies,
        reuse_images=tuple(name for name, service in project.model.services.items() if service.build),
    )
    return render_project(
        context, project, {}, UpOptions(policies, source=DeploymentSource.CONSOLE), edited.read
    )
