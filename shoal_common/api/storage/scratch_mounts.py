"""Recognizes mounts for temporary files and caches, which don't keep a replica on its node. Pure."""

import posixpath

from shoal_common.api.specs import ContainerSpec, Mount
from shoal_common.api.storage.databases import recognize_database

SCRATCH_DIRECTORIES = frozenset({"/tmp", "/var/tmp", "/var/cache/nginx", "/var/log/nginx"})
"""Only these exact paths, because Kafka and Loki keep real data below /tmp."""


def is_scratch(mount: Mount, container: ContainerSpec) -> bool:
    return (
        posixpath.normpath(mount.target) in SCRATCH_DIRECTORIES or recognize_database(container).saves_nothing
    )
