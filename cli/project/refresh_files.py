"""Refresh mounted project files when services start or restart.

Compose bind-mounts project files, so users expect `restart` to pick up their edits. On a swarm, nodes hold
copies as configs, secrets, images and volumes. This module updates those copies and leaves the rest of the
service unchanged.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from cli.session import Session
from cluster.api.images import directory_image_tag
from compose_specs.project import Project
from deploy.fallback import rotate_changed_files
from deploy.project.files.resolve import prepare_files
from deploy.project.render import convert_with_images, read_file
from stack_specs.convert import ServiceRequest


def refresh_mounted_files(
    session: Session, project: Project, specs: Mapping[str, dict[str, Any]]
) -> dict[str, dict[str, Any]]:
    """Upload the current configs, secrets and directories, and return the updated specs.

    Raises CliError if a file cannot be read.
    """
    files = prepare_files(session, project)
    # Placeholder images: the requests need one to be valid, but the specs keep theirs.
    images = {name: name for name in project.model.services}
    requests = convert_with_images(files.apply(project), images, read_file, files.embedded).requests
    starting = tuple(request for request in requests.services if request.stack_name in specs)
    for note in files.iter_notes():
        session.warn_once(f"! {note}")
    files.upload(session, None, {})
    rotate_changed_files(session, replace(requests, services=starting))
    by_name = {request.stack_name: request for request in starting}
    return {
        name: with_directory_images(by_name[name], spec) if name in by_name else spec
        for name, spec in specs.items()
    }


def with_directory_images(request: ServiceRequest, spec: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the spec that uses the request's directory images for matching mount targets."""
    sources = {mount["Target"]: mount for mount in _get_directory_mounts(request.body)}
    updated = copy.deepcopy(dict(spec))
    for mount in _get_directory_mounts(updated):
        mount.update(sources.get(mount["Target"], {}))
    return updated


def _get_directory_mounts(spec: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the mounts of uploaded project directories."""
    mounts = spec["TaskTemplate"]["ContainerSpec"].get("Mounts") or ()
    return [mount for mount in mounts if directory_image_tag(str(mount.get("Source")))]
