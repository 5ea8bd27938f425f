"""Renders a restart that takes the local files along, for `project restart` and `project start`.

Compose bind-mounts project files, so users expect a restart to pick up their edits. The manifest has the
files of the restarted services, and their deployed specs instead of those in the Compose file.
"""

import copy
from collections.abc import Collection, Mapping
from typing import Any

from shoal.client.connection.client import Json
from shoal.client.util.files import read_path
from shoal.deploy.manifest import Manifest, Policies, StackFile, select_files
from shoal.deploy.pending import RenderedStack
from shoal.deploy.project.files.resolve import ProjectFiles
from shoal.deploy.project.render import convert_with_images, with_checkout
from shoal.deploy.project.value_sources import list_value_sources
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from stack_specs.compose.project import Project
from stack_specs.conversion.requests import StackRequests

Spec = dict[str, Any]
_FIELDS = ("Mounts", "Configs", "Secrets")


def render_restart(
    project: Project,
    files: ProjectFiles,
    deployed: Mapping[str, Json],
    specs: Mapping[str, Spec],
    shell: Mapping[str, str],
) -> RenderedStack:
    """`specs` are the new specs by service key, and `files` has those services selected. Raises CliError."""
    stack = project.model.name
    # Placeholder images: the requests need one to be valid, but the specs keep theirs.
    images = {name: name for name in project.model.services}
    requests = convert_with_images(files.apply(project), images, read_path, files.embedded).requests
    local = {
        request.stack_name: request.body
        for request in requests.services
        if request.stack_name in files.selected
    }
    specs = {
        key: with_local_files(spec, local[key], files.list_copies(key)) if key in local else spec
        for key, spec in specs.items()
    }
    used = select_files(files.omit_protected(requests), (specs[key] for key in local))
    manifest = Manifest(
        stack=stack,
        objects=StackRequests(secrets=used.secrets, configs=used.configs),
        file=with_checkout(StackFile(is_project=True, stored=project.stored), project),
        values=list_value_sources(
            project, used, files.embedded_paths, read_path, shell, transfers=files.transfers
        ),
        policies=Policies(only=(), resolve_image="never"),
        options=DeploymentOptions(source=DeploymentSource.CLI, remove_old_images=True),
        trees=files.list_updates(),
        restarted={f"{stack}_{key}": spec for key, spec in specs.items()},
        restarted_versions={f"{stack}_{key}": deployed[key]["Version"]["Index"] for key in specs},
    )
    return RenderedStack(manifest, files, project.directory)


def with_local_files(spec: Spec, local: Spec, targets: Collection[str]) -> Spec:
    """Return a copy of the spec with what the local spec has at the targets. The managers add the IDs.

    A file can change its form. For example, it is a config only while it exists and is small.
    """
    updated = copy.deepcopy(spec)
    container, wanted = (one["TaskTemplate"]["ContainerSpec"] for one in (updated, local))
    for target in targets:
        if _describe_file(container, target) == _describe_file(wanted, target):
            continue
        for field in _FIELDS:
            others = [item for item in container.get(field) or () if _get_target(item) != target]
            container[field] = [
                *others,
                *(item for item in wanted.get(field) or () if _get_target(item) == target),
            ]
    return updated


def _describe_file(container: Spec, target: str) -> list[tuple[object, ...]]:
    items = (item for field in _FIELDS for item in container.get(field) or () if _get_target(item) == target)
    return [tuple(map(item.get, ("Source", "ConfigName", "SecretName", "File"))) for item in items]


def _get_target(item: Spec) -> str:
    return str(item.get("Target") or (item.get("File") or {}).get("Name"))
