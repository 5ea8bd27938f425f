"""The database servers that `shoal_common.api.storage.databases` recognizes."""

from collections.abc import Mapping
from typing import NamedTuple

from shoal_common.api.specs import ContainerSpec
from shoal_common.api.storage.sticky_paths import is_subpath

POSTGRESQL = "postgres"
MYSQL = "mysql"
MONGODB = "mongo"
REDIS = "redis"


class Product(NamedTuple):
    name: str
    family: str = ""
    """Products of one family open each other's files, and every server writes the same ones. Those of
    different families often share a parent directory. Empty if each server may take a subdirectory, as
    RabbitMQ does, or locks its files."""
    directory: str = ""
    """Where the official image keeps its data, if that is known."""


UNKNOWN_PRODUCT = Product("")
_POSTGRESQL = Product("PostgreSQL", POSTGRESQL, directory="/var/lib/postgresql/data")
PRODUCTS: Mapping[str, Product] = {
    "arango": Product("ArangoDB", directory="/var/lib/arangodb3"),
    "cassandra": Product("Cassandra", directory="/var/lib/cassandra"),
    "clickhouse": Product("ClickHouse", directory="/var/lib/clickhouse"),
    "cockroach": Product("CockroachDB", directory="/cockroach/cockroach-data"),
    "couchdb": Product("CouchDB", directory="/opt/couchdb/data"),
    "dragonfly": Product("Dragonfly", REDIS, directory="/data"),
    "elasticsearch": Product("Elasticsearch", directory="/usr/share/elasticsearch/data"),
    "etcd": Product("etcd"),
    "influxdb": Product("InfluxDB"),
    "kafka": Product("Kafka"),
    "keydb": Product("KeyDB", REDIS, directory="/data"),
    "mariadb": Product("MariaDB", MYSQL, directory="/var/lib/mysql"),
    "meilisearch": Product("Meilisearch", directory="/meili_data"),
    "mongo": Product("MongoDB", MONGODB, directory="/data/db"),
    "mssql": Product("SQL Server", directory="/var/opt/mssql"),
    "mysql": Product("MySQL", MYSQL, directory="/var/lib/mysql"),
    "neo4j": Product("Neo4j", directory="/data"),
    "opensearch": Product("OpenSearch", directory="/usr/share/opensearch/data"),
    "percona": Product("Percona Server", MYSQL, directory="/var/lib/mysql"),
    "pgvector": _POSTGRESQL,
    "postgis": _POSTGRESQL,
    "postgres": _POSTGRESQL,
    "qdrant": Product("Qdrant", directory="/qdrant/storage"),
    "rabbitmq": Product("RabbitMQ", directory="/var/lib/rabbitmq/mnesia"),
    "redis": Product("Redis", REDIS, directory="/data"),
    "scylla": Product("ScyllaDB", directory="/var/lib/scylla"),
    "timescale": _POSTGRESQL,
    "typesense": Product("Typesense"),
    "valkey": Product("Valkey", REDIS, directory="/data"),
}
"""By the start of an image's, a program's or a directory's name."""
DIRECTORY_OPTIONS: Mapping[str, tuple[str, ...]] = {
    POSTGRESQL: ("PGDATA", "-D", "data_directory"),
    MYSQL: ("--datadir",),
    MONGODB: ("--dbpath",),
    REDIS: ("--dir",),
    "": ("--data-dir",),
}
"""By family, the options and variables that are known to move the data."""
_AUXILIARY_DIRECTORIES = (
    *("/data/configdb", "/docker-entrypoint-initdb.d", "/docker-entrypoint-preinitdb.d"),
    *("/etc", "/logs", "/mnt/shared/config", "/var/log"),
)


def get_default_directory(product: Product, container: ContainerSpec) -> str:
    """Return where the container's image keeps the product's data, or "" if that is unknown."""
    vendor, _, name = container.image.partition("@")[0].rpartition("/")
    vendor, name = vendor.rpartition("/")[2], name.partition(":")[0]
    if vendor.startswith("bitnami"):
        return f"/bitnami/{name}/data" if product.family == REDIS else f"/bitnami/{name}"
    if vendor == "linuxserver":
        return "/config"
    if name == "timescaledb-ha":
        return "/home/postgres/pgdata"
    if product.family == MONGODB and any(
        "--configsvr" in word for word in (*container.command, *container.args)
    ):
        return "/data/configdb"
    return product.directory


def is_auxiliary_volume(target: str, data_path: str) -> bool:
    """Return True for a path that database images declare with VOLUME for logs, scripts or settings."""
    return not is_subpath(data_path, target) and any(
        is_subpath(target, path) for path in _AUXILIARY_DIRECTORIES
    )
