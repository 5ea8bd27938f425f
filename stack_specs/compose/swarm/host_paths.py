"""Bind mounts, and the files that replace some of them. `shoal.deploy.project.files.layout` decides which."""

import posixpath
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from shoal_common.api.storage.system_paths import clean_path, is_system_path
from stack_specs.compose.model import Mount, Service

DOCKER_SOCKET = "/var/run/docker.sock"
"""Each node mounts its own API socket at this path."""
EMBEDDED_MOUNT = "embedded"
"""The type of a former bind mount whose file is delivered as a config or secret."""


class EmbeddedFile(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    """Name of the config or secret."""
    data: bytes
    mode: int = 0o444
    uid: int = 0
    gid: int = 0

    @property
    def is_private(self) -> bool:
        """True if the file is not world-readable, like a key or password file.

        Such a file must not become a config, because anyone who can list configs can read them.
        """
        return not self.mode & 0o004


def normalize_bind_sources(service: Service) -> Service:
    """Normalize a service's bind mount sources, for example /etc/pihole/ to /etc/pihole.

    Compose keeps them verbatim, but on a swarm the path also identifies the data.
    """
    volumes = []
    for mount in service.volumes:
        if mount.type == "bind":
            normalize = clean_path if is_system_path(mount.source) else posixpath.normpath
            mount = replace(mount, source=normalize(mount.source))  # noqa: PLW2901
        volumes.append(mount)
    return replace(service, volumes=tuple(volumes))


def bind_mounts(service: Service) -> Iterator[Mount]:
    for mount in service.volumes:
        if mount.type == "bind":
            yield mount
