"""Recognition of database servers from a container's image, command and mounts."""

import shlex

import pytest

from shoal_common.api.specs import ContainerSpec, Mount
from shoal_common.api.storage.databases import Evidence, Protection, recognize_database

PGDATA = "/var/lib/postgresql/data"
OWN_IMAGE = "localhost/shop-db:1"


def recognize(image, command="", target=PGDATA, env=()):
    mounts = (Mount(type="volume", source="data", target=target),) if target else ()
    return recognize_database(
        ContainerSpec(image=image, args=(*shlex.split(command),), mounts=mounts, env=env)
    )


@pytest.mark.parametrize(
    ("image", "command", "target", "evidence", "product"),
    [
        ("postgres:16", "", PGDATA, Evidence.PROGRAM, "PostgreSQL"),
        ("mariadb:11", "mysqld --skip-name-resolve", "", Evidence.PROGRAM, "MariaDB"),
        ("percona/percona-server:8", "", "/var/lib/mysql", Evidence.PROGRAM, "Percona Server"),
        ("cockroachdb/cockroach", "start --external-io-dir=/backup", "", Evidence.IMAGE, "CockroachDB"),
        (OWN_IMAGE, "", PGDATA, Evidence.DIRECTORY, "PostgreSQL"),
        (OWN_IMAGE, "", "/data/db/", Evidence.DIRECTORY, "MongoDB"),
        ("localhost/shop-db:16-pgbackrest", "", PGDATA, Evidence.DIRECTORY, "PostgreSQL"),
        (OWN_IMAGE, "-c shared_preload_libraries=pg_cron", PGDATA, Evidence.DIRECTORY, "PostgreSQL"),
        (
            OWN_IMAGE,
            "start.sh -c 'archive_command=nice pgbackrest %p'",
            PGDATA,
            Evidence.DIRECTORY,
            "PostgreSQL",
        ),
        (OWN_IMAGE, "sh -c 'start.sh -c cron.database_name=shop'", PGDATA, Evidence.DIRECTORY, "PostgreSQL"),
        ("postgres:16", "pg_dump -U postgres", PGDATA, Evidence.NAME, "PostgreSQL"),
        ("postgres:16", "sh -c 'PGUSER=x pg_dump'", PGDATA, Evidence.NAME, "PostgreSQL"),
        ("postgres:16", "sh -c 'f=/x; pg_dump -f $f'", PGDATA, Evidence.NAME, "PostgreSQL"),
        (OWN_IMAGE, "sh /backup.sh", PGDATA, Evidence.NAME, "PostgreSQL"),
        ("mongo-express", "", "/data", Evidence.NONE, ""),
    ],
)
def test_evidence_and_product(image, command, target, evidence, product):
    database = recognize(image, command, target)
    assert (database.evidence, database.product) == (evidence, product)


@pytest.mark.parametrize(
    ("name", "evidence"),
    [
        ("db", Evidence.NAME),
        ("shop_postgres-16", Evidence.NAME),
        ("imdb", Evidence.NONE),
        ("db-ui", Evidence.NONE),
    ],
)
def test_a_name_is_the_weakest_evidence(name, evidence):
    assert recognize_database(ContainerSpec(image="app"), name).evidence is evidence


@pytest.mark.parametrize(
    ("command", "env", "is_exclusive"),
    [
        ("", (), True),
        ("sh -c 'exec postgres -c max_connections=$MAX'", (), True),
        ("sh -c 'exec postgres -c shared_preload_libraries=redis_fdw'", (), True),
        ("""sh -c 'exec postgres -D "$PGDATA"'""", (), True),
        ("sh -c 'exec postgres -D ${DIR}'", (f"DIR={PGDATA}/16",), True),
        ("", ("SERVER_ID={{.Task.Slot}}", "LOG=/var/log/{{.Task.Slot}}"), True),
        ("", (f"PGDATA={PGDATA}/{{{{.Task.Slot}}}}",), False),
        ("", (f"CLUSTER_HOME={PGDATA}/{{{{ .Node.Hostname }}}}",), False),
        ("sh -c 'exec postgres -D $DIR'", (f"DIR={PGDATA}/{{{{.Task.Slot}}}}",), False),
        ("sh -c 'exec postgres -D $PGDATA/$HOSTNAME'", (), False),
        ("sh -c 'DIR=$DIR/$(hostname); exec postgres -D $DIR'", (f"DIR={PGDATA}",), False),
        (f"sh -c 'export PGDATA={PGDATA}/$SLOT; exec postgres'", (), False),
    ],
)
@pytest.mark.parametrize("image", ["postgres:16", OWN_IMAGE])
def test_a_directory_is_exclusive_unless_a_variable_selects_it(image, command, env, is_exclusive):
    [directory] = recognize(image, command, env=env).list_directories(Protection.EXCLUSIVE_DIRECTORY)
    assert directory.is_exclusive == is_exclusive


@pytest.mark.parametrize(
    ("command", "saves_nothing"),
    [
        ("redis-server --save '' --maxmemory-policy allkeys-lru", True),
        ("--save '' --appendonly no", True),
        ("""sh -c 'exec valkey-server --requirepass $PASSWORD --save ""'""", True),
        ("redis-server /etc/redis.conf --save '' --appendonly no", True),
        ("redis-server", False),
        ("redis-server --save 60 1", False),
        ("redis-server --save '' --save 60 1", False),
        ("redis-server --save '' --appendonly YES", False),
        ("""sh -c 'redis-server --save "" --appendonly $AOF'""", False),
        ("""sh -c 'redis-server --save "" $OPTIONS'""", False),
        ("redis-server /etc/redis.conf --save ''", False),
        ("redis-server --include /etc/redis.conf --save ''", False),
    ],
)
def test_redis_saves_nothing_only_if_its_command_proves_it(command, saves_nothing):
    assert recognize("redis:8", command, "/data").saves_nothing == saves_nothing
