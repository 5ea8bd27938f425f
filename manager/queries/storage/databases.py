"""Recognizes database servers and their data directories in service specs. Pure."""

import posixpath
import re
from typing import NamedTuple

from manager.store.snapshot import Snapshot
from shoal_common.api.specs import ContainerSpec, Mount, ServiceSpec
from shoal_common.api.states import NodeState, TaskState
from shoal_common.api.storage.sticky_paths import is_subpath, sticky_path_error
from shoal_common.api.storage.volume_options import is_local_volume

_PRODUCTS = (
    "arango|cassandra|clickhouse|cockroach|couchdb|dragonfly|elasticsearch|etcd|influxdb|kafka|keydb|mariadb"
    "|meilisearch|mongo|mssql|mysql|neo4j|opensearch|percona|pgvector|postgis|postgres|qdrant|rabbitmq|redis"
    "|scylla|timescale|typesense|valkey"
)
_FAMILIES = ("postgres|postgis|pgvector|timescale", "mysql|mariadb", "redis|valkey|keydb|dragonfly", "mongo")
"""Products that open each other's files. Those of different families often share a parent directory."""
_SERVER = re.compile(
    rf"({_PRODUCTS})(ql|db?)?(-?[\d.]+|[-_](server|stack|community|ha|oss|alpine|safe|bundle))*"
)
"""The name of an image or a program. It excludes tools such as `mongo-express` and `mysqldump`."""
_SERVICE_NAME = re.compile(rf"(.*[-_])?(db|database|{_SERVER.pattern})")
_DIRECTORY = re.compile(rf"/data/db/?|/(var/lib|var/opt|bitnami)/({_PRODUCTS})\w*(/.*)?")
_PROGRAM = re.compile(r"(?:^|[;&|\n]|sh -\w*c |\bexec |entrypoint\S* |\bgosu \S+ )(?= {0,40}([\w./-]+))")
"""Finds the programs of a command line or a script, but not arguments as in `pg_dump -U postgres`."""
_TOOL = re.compile(
    r"dump|backup|backrest|exporter|restic|cron|psql|-cli\b|^(sleep|tail|true|echo|chown|tar)\b"
)
_DIRECTORY_OPTION = re.compile(
    r"(?:\bPGDATA|DATA_?DIR| -D| --datadir| --data-dir| --dbpath| --dir)[= ](/[\w./-]*)"
)


class DataDirectory(NamedTuple):
    source: str
    """A volume's name, or a host path."""
    path: str
    is_local: bool
    """True if each node has its own."""
    family: str
    """One of `_FAMILIES`, or "" if the image doesn't say which files it writes."""

    @property
    def location(self) -> str:
        return posixpath.normpath(f"{self.source}/{self.path}")

    def overlaps(self, other: "DataDirectory") -> bool:
        """Return True if the directories are the same, or are nested and may hold the same files."""
        first, second = self.location, other.location
        if self.family and other.family and self.family != other.family:
            return first == second
        return is_subpath(first, second) or is_subpath(second, first)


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


def starts_server(container: ContainerSpec) -> bool:
    """Return True if the container is known to run a database server, rather than a tool or a script."""
    command = " ".join((*container.command, *container.args))
    if not command or command.startswith("-"):
        return has_database_program(container)
    return any(_SERVER.fullmatch(posixpath.basename(name)) for name in _PROGRAM.findall(command))


def list_data_directories(container: ContainerSpec) -> set[DataDirectory]:
    """Return the database directories that the container can write to.

    If it names none, the whole mount counts, because the default can differ between versions of an image.
    """
    if not (mounts := [mount for mount in list_data_mounts(container) if "{{" not in mount.source]):
        return set()
    is_known = has_database_program(container) or starts_server(container)
    chosen = _DIRECTORY_OPTION.findall(" ".join(("", *container.env, *container.command, *container.args)))
    family = next((names for names in _FAMILIES if re.match(names, container.short_image)), "")
    found = set()
    for mount in mounts:
        target = posixpath.normpath(mount.target)
        paths = [path for path in map(posixpath.normpath, chosen) if is_subpath(path, target)]
        is_usual = target.endswith("data") or (target == "/config" and "linuxserver/" in container.image)
        if _DIRECTORY.fullmatch(target) or (is_known and (paths or is_usual)):
            subpath = mount.volume_options.subpath if mount.volume_options else ""
            path = posixpath.normpath(f"./{subpath}/{(paths or [target])[-1].removeprefix(target)}")
            found.add(
                DataDirectory(mount.source, path, mount.type == "bind" or is_local_volume(mount), family)
            )
    return found


def list_served_directories(spec: ServiceSpec) -> set[DataDirectory]:
    """Like `list_data_directories`, but return nothing for a recognizable tool, such as `pg_dump`."""
    container = spec.task_template.container
    if not (directories := list_data_directories(container)) or starts_server(container):
        return directories
    texts = (" ".join((*container.command, *container.args)), container.short_image)
    return set() if any(map(_TOOL.search, texts)) else directories


def awaits_removed_server(snapshot: Snapshot, container: ContainerSpec) -> bool:
    """Return True while a removed service is still shutting down on one of the container's directories.

    A database writes its last data then, which a renamed successor would miss or overwrite.
    """
    if not (directories := list_data_directories(container)):
        return False
    return any(
        directory.overlaps(other)
        for key in snapshot.indexes.by_service
        if key not in snapshot.services
        for task in snapshot.tasks_of(key).values()
        if TaskState.STARTING <= task.state <= TaskState.RUNNING
        if (node := snapshot.nodes.get(task.node_id)) and node.status.state is not NodeState.DOWN
        for other in list_data_directories(snapshot.template_of(task).spec.container)
        for directory in directories
    )
