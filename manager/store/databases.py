"""Recognizes database servers and their data directories in service specs. Pure."""

import posixpath
import re

from shoal_common.api.specs import ContainerSpec, Mount, ServiceSpec
from shoal_common.api.storage.sticky_paths import sticky_path_error

_PRODUCTS = (
    "arango|cassandra|clickhouse|cockroach|couchdb|dragonfly|elasticsearch|etcd|influxdb|kafka|keydb|mariadb"
    "|meilisearch|mongo|mssql|mysql|neo4j|opensearch|percona|pgvector|postgis|postgres|qdrant|rabbitmq|redis"
    "|scylla|timescale|typesense|valkey"
)
_SERVER = re.compile(rf"({_PRODUCTS})(ql|db?)?(-?[\d.]+|[-_](server|stack|community|ha|oss|alpine|safe))*")
"""The name of an image or a program. It excludes tools such as `mongo-express` and `mysqldump`."""
_SERVICE_NAME = re.compile(rf"(.*[-_])?(db|database|{_SERVER.pattern})")
_DIRECTORY = re.compile(rf"/data/db/?|/(var/lib|var/opt|bitnami)/({_PRODUCTS})\w*(/.*)?")


def list_data_mounts(container: ContainerSpec) -> list[Mount]:
    """Return the writable volumes and host paths, except for system paths such as sockets."""
    return [
        mount
        for mount in container.mounts
        if mount.source and not mount.read_only
        if mount.type == "volume"
        or (mount.type == "bind" and not sticky_path_error(mount.source.rstrip("/")))
    ]


def has_database_program(container: ContainerSpec) -> bool:
    """Return True if the image or the command is that of a well-known database."""
    names = (container.short_image.partition(":")[0], *(*container.command, *container.args)[:1])
    return any(_SERVER.fullmatch(posixpath.basename(name)) for name in names)


def resembles_database(spec: ServiceSpec) -> bool:
    """Return True if the service has the name or the data directory of a database, whatever its image."""
    mounts = list_data_mounts(spec.task_template.container)
    return bool(_SERVICE_NAME.fullmatch(spec.name)) or any(
        _DIRECTORY.fullmatch(item.target) for item in mounts
    )
