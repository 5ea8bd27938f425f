"""The database servers that `shoal_common.api.storage.databases` recognizes."""

from collections.abc import Mapping
from typing import NamedTuple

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


UNKNOWN_PRODUCT = Product("")
PRODUCTS: Mapping[str, Product] = {
    "arango": Product("ArangoDB"),
    "cassandra": Product("Cassandra"),
    "clickhouse": Product("ClickHouse"),
    "cockroach": Product("CockroachDB"),
    "couchdb": Product("CouchDB"),
    "dragonfly": Product("Dragonfly", REDIS),
    "elasticsearch": Product("Elasticsearch"),
    "etcd": Product("etcd"),
    "influxdb": Product("InfluxDB"),
    "kafka": Product("Kafka"),
    "keydb": Product("KeyDB", REDIS),
    "mariadb": Product("MariaDB", MYSQL),
    "meilisearch": Product("Meilisearch"),
    "mongo": Product("MongoDB", MONGODB),
    "mssql": Product("SQL Server"),
    "mysql": Product("MySQL", MYSQL),
    "neo4j": Product("Neo4j"),
    "opensearch": Product("OpenSearch"),
    "percona": Product("Percona Server", MYSQL),
    "pgvector": Product("PostgreSQL", POSTGRESQL),
    "postgis": Product("PostgreSQL", POSTGRESQL),
    "postgres": Product("PostgreSQL", POSTGRESQL),
    "qdrant": Product("Qdrant"),
    "rabbitmq": Product("RabbitMQ"),
    "redis": Product("Redis", REDIS),
    "scylla": Product("ScyllaDB"),
    "timescale": Product("PostgreSQL", POSTGRESQL),
    "typesense": Product("Typesense"),
    "valkey": Product("Valkey", REDIS),
}
"""By the start of an image's, a program's or a directory's name."""
