"""Remembers the last build of each image from each checkout, in the user's cache directory.

On a node, an image name refers to the latest build. These records let `project run`, `project push` and
`up --no-build` find the build of their own checkout instead.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from shoal.client.context import ClientContext
from shoal.client.util.cache import prepare_cache_directory
from shoal_common.api.images.image_gc import normalize_image_name
from stack_specs.compose.project import Project

_RETENTION = 30 * 24 * 3600
"""Seconds for which a record is kept. CI may use a new directory for every job."""


class BuildRecord(msgspec.Struct, frozen=True):
    image: str
    """The image name with its build tag."""
    built_at: float
    """Unix time in seconds, by this computer's clock."""
    hold: str = ""
    """The tag that protects a build which was made for later use. Empty once a command has deployed it."""
    has_arguments: bool = False
    """True if --build-arg changed the build, so that the Compose files cannot reproduce it."""
    inputs: str = ""
    """See `hash_build_values`."""
    name_holder: str = ""
    """The ID of Docker Compose's image, if this build left the name on it."""


def hash_build_values(project: Project, service: str) -> str:
    """Return a digest of the values that a service's image is built with, if any of them are stored."""
    uses = project.stored.services.get(f"{project.model.name}_{service}") if project.stored else None
    if uses is None or not uses.build:
        return ""
    files = (project.stored_files.get(os.path.normpath(f"{project.directory}/{key}")) for key in uses.build)
    return hashlib.sha256(ascii([*map(project.environment.get, uses.build), *files]).encode()).hexdigest()


def load_record(session: ClientContext, project: Project, name: str) -> BuildRecord | None:
    """Return this checkout's last build of the image with this name, or None."""
    try:
        return msgspec.json.decode(_prepare_path(session, project, name).read_bytes(), type=BuildRecord)
    except OSError, msgspec.DecodeError:
        return None


def save_record(session: ClientContext, project: Project, name: str, record: BuildRecord) -> None:
    """Replace the record, and delete old ones. Raises OSError."""
    path = _prepare_path(session, project, name)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as file:
        file.write(msgspec.json.encode(record))
    os.replace(file.name, path)
    for other in path.parent.iterdir():
        with suppress(FileNotFoundError):
            if time.time() - other.stat().st_mtime > _RETENTION:
                other.unlink()


def _prepare_path(session: ClientContext, project: Project, name: str) -> Path:
    key = os.fsencode(f"{os.path.realpath(project.directory)}\0{normalize_image_name(name)}")
    return Path(prepare_cache_directory(session.env, "builds"), hashlib.sha256(key).hexdigest()[:32])
