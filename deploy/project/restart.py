"""Renders a restart that takes the local files along, for `project restart` and `project start`.

Compose bind-mounts project files, so users expect a restart to pick up their edits. The manifest has the
files of the restarted services, and their deployed specs instead of those in the Compose file.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from client.connection.client import Json
from cluster.api.deployments import DeploymentOptions, DeploymentSource
from cluster.api.images import directory_image_tag
from compose_specs.project import Project
from deploy.manifest import Manifest, Policies, StackFile, select_files
from deploy.pending import RenderedStack
from deploy.project.files.resolve import ProjectFiles
from deploy.project.render import convert_with_images, read_file
from stack_specs.requests import StackRequests

Spec = dict[str, Any]


def render_restart(
    project: Project, files: ProjectFiles, deployed: Mapping[str, Json], specs: Mapping[str, Spec]
) -> RenderedStack:
    """`specs` are the new specs by service key, and `files` has those services selected. Raises CliError."""
    stack = project.model.name
    # Placeholder images: the requests need one to be valid, but the specs keep theirs.
    images = {name: name for name in project.model.services}
    requests = convert_with_images(files.apply(project), images, read_file, files.embedded).requests
    local = {
        request.stack_name: request.body
        for request in requests.services
        if request.stack_name in files.selected
    }
    used = select_files(files.omit_protected(requests), (specs[key] for key in local))
    manifest = Manifest(
        stack=stack,
        objects=StackRequests(secrets=used.secrets, configs=used.configs),
        file=StackFile(is_project=True),
        policies=Policies(only=(), resolve_image="never"),
        options=DeploymentOptions(source=DeploymentSource.CLI, remove_old_images=True),
        trees=files.list_updates(),
        restarted={
            f"{stack}_{key}": with_directory_images(spec, local[key]) if key in local else spec
            for key, spec in specs.items()
        },
        restarted_versions={f"{stack}_{key}": deployed[key]["Version"]["Index"] for key in specs},
    )
    return RenderedStack(manifest, files)


def with_directory_images(spec: Spec, local: Spec) -> Spec:
    """Return a copy of the spec that uses the local spec's directory images at matching mount targets."""
    sources = {mount["Target"]: mount for mount in _get_directory_mounts(local)}
    updated = copy.deepcopy(spec)
    for mount in _get_directory_mounts(updated):
        if (new := sources.get(mount["Target"], mount))["Source"] != mount["Source"]:
            mount.update(new)
    return updated


def _get_directory_mounts(spec: Spec) -> list[dict[str, Any]]:
    mounts = spec["TaskTemplate"]["ContainerSpec"].get("Mounts") or ()
    return [mount for mount in mounts if directory_image_tag(str(mount.get("Source")))]
