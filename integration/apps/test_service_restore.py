"""The databases in stack_specs/examples/ are restored with the commands of their guide, from a client over TLS.

The tests of one example run in order on one deployment. Select an example with `-k`, for example `-k redis`.
"""

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

from integration.apps.examples import (
    ETCD,
    EXAMPLES,
    POSTGRES,
    REDIS,
    REDIS_CLI,
    REPLICAS,
    Database,
    before_release,
)
from integration.apps.rig import SHOAL, start_rig
from testkit.assertions import fails_with, mentions
from testkit.commands import run
from testkit.engine_choice import skip_without_dockerd
from testkit.guides import find_block, substitute
from testkit.restic_repository import make_repository
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.timeout(900)]
TEAM_API = ("--team-host", "tcp://0.0.0.0:2390")
PSQL = "PGPASSWORD=$(cat /run/secrets/db-password) timeout 60 psql -h db-primary -c"
WRITE = {
    "etcd": "etcdctl put {} 1",
    # A new WAL segment puts every earlier backup too far behind for an election.
    "postgres": f"{PSQL} \"create table if not exists writes (key text); insert into writes values ('{{}}');"
    ' select pg_switch_wal()"',
    "redis": f"{REDIS_CLI} -e -h redis-primary sadd writes {{}}",
}
DELETE = {
    "etcd": "etcdctl del --prefix w",
    "postgres": f"{PSQL} 'drop table if exists writes'",
    "redis": f"{REDIS_CLI} -e -h redis-primary flushall",
}


class GuidedDatabase(Database):
    def connect(self, client, variables):
        self.client, self.variables = client, variables

    def follow(self, page, excerpt, *, at="0s", **substitutions):
        """Run a block of the guide for this example, and answer its prompt."""
        substitutions |= {
            "postgres_db": self.service,
            "postgres_data": f"{self.name}_data",
            "service restore": "service restore --yes",
            "yesterday 14:00": str(at),
        }
        script = f"cd\n{substitute(find_block(page, excerpt).code, substitutions)}"
        variables = {"PATH": f"{Path(SHOAL).parent}:{os.environ['PATH']}", "HOME": str(self.directory)}
        return run(
            self.client.command("sh", "-ec", script), stdin=b"", timeout=900, env=variables | self.variables
        )

    def change(self, script):
        wait_until(lambda: self.exec(1, script), what="the database accepts a write", seconds=30, every=1)

    def write(self, key):
        self.change(WRITE[self.name].format(key))

    def replace_data(self, key):
        self.change(DELETE[self.name])
        self.write(key)
        self.check_keys(key)

    def check_keys(self, *keys):
        def is_replicated():
            found = [set(self.exec(replica, self.example.list_keys).split()) for replica in REPLICAS]
            if found != [set(keys)] * len(REPLICAS):
                raise ValueError(f"the replicas have {found}")
            return True

        wait_until(is_replicated, what=f"all replicas have {keys}", seconds=30, every=1)

    def check_restored(self, *keys):
        self.check_keys(*keys)
        self.write("w-more")
        self.check_keys(*keys, "w-more")


@pytest.fixture(scope="module")
def rig():
    skip_without_dockerd()  # `up` builds the images
    directory = Path(tempfile.mkdtemp(prefix="apps-"))
    images = sorted({image for example in EXAMPLES for image in example.images.values()})
    with start_rig("restore", directory, images, managers=3, workers=0, flags=TEAM_API) as running:
        make_repository(directory / "backups", "night")
        running.manager.shoal("secret", "create", "keys", "-", stdin=b"RESTIC_PASSWORD=night\n")
        running.manager.shoal(
            "swarm", "update", "--backup-repository", str(directory / "backups"), "--backup-keys", "keys"
        )
        yield running
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def client_variables(rig, tmp_path_factory):
    ca = tmp_path_factory.mktemp("client") / "ca.pem"
    rig.manager.shoal("team", "create", "ops", "--stack", "ops")
    token = rig.manager.shoal("user", "token", "ann", "--team", "ops", "--role", "admin", "--ca", str(ca))
    return {
        "SHOAL_HOST": f"tcp://{rig.manager.address}:2390",
        "SHOAL_TLS_VERIFY": "1",
        "SHOAL_CERT_PATH": str(ca.parent),
        "SHOAL_TOKEN": token,
    }


@pytest.fixture(scope="module")
def deployed(request, rig, client_variables, tmp_path_factory):
    database = GuidedDatabase(request.param, rig.cluster, tmp_path_factory.mktemp("example"))
    database.connect(rig.outside, client_variables)
    try:
        if database.example is POSTGRES:
            database.write_override()
            database.follow("highly-available-database.md", "secret create db-password")
        else:
            database.create_secrets()
            database.up()
    finally:
        print(database.describe())  # shown after a failure
    yield database
    database.project.check("down", "--volumes", "--yes")


@pytest.fixture
def database(deployed):
    deployed.wait_healthy()
    deployed.replace_data("w-saved")
    yield deployed
    print(deployed.describe())  # shown if the test failed


@before_release(ETCD)
def test_deleted_data_is_restored_and_the_restore_is_undone(database):
    database.follow("highly-available-database.md", "shoal volume backup")
    database.write("w-last")
    database.check_keys("w-saved", "w-last")
    database.manager.shoal("volume", "backup", f"{database.name}_data.2")
    before_damage = time.time()
    database.replace_data("w-newer")
    database.manager.shoal("volume", "backup", f"{database.name}_data")

    assert "Source replica: 2" in database.follow("highly-available-database.md", "--at", at=before_damage)
    database.check_restored("w-saved", "w-last")
    database.follow("highly-available-database.md", "--undo")
    database.check_restored("w-newer")


@before_release(REDIS)
def test_restore_survives_the_client_and_the_leader(database):
    database.manager.shoal("volume", "backup", f"{database.name}_data.3")
    database.replace_data("w-newer")
    leader, path = database.cluster.leader(), f"/shoal/volumes/{database.name}_data/restore"
    command = (SHOAL, "-H", leader.url, "service", "restore", "--yes", database.service)
    with subprocess.Popen(command) as client:
        wait_until(lambda: leader.get(path).get("Phase") == "holding", what="the tasks stop", every=0.02)
        client.kill()
        leader.kill()
    leader.start(*TEAM_API)
    wait_until(lambda: leader.get(path)["Ended"], what="the restore ends")
    assert leader.get(path)["Error"] == ""
    database.wait_healthy()
    database.check_restored("w-saved")
    database.follow("highly-available-database.md", "--undo")
    database.check_restored("w-newer")


@before_release(POSTGRES, REDIS)
def test_backup_with_old_passwords_is_restored_together_with_the_coordinator(database):
    """As in the restore of a cluster, etcd or the Sentinels come back too, from a later moment."""
    if database.example is ETCD:
        pytest.skip("etcd has neither")
    database.follow("highly-available-database.md", "shoal volume backup")
    database.replace_data("w-newer")
    database.manager.shoal("volume", "backup", f"{database.services[1]}.2")
    before = database.exec(1, "cat /run/secrets/*").split()
    if database.example is POSTGRES:
        database.follow("highly-available-database.md", "change_password")
    else:
        database.follow("highly-available-database.md", "redis-password.txt")
    database.wait_healthy()
    assert set(before).isdisjoint(database.exec(1, "cat /run/secrets/*").split())
    database.check_restored("w-newer")

    database.project.check("stop")
    for service in database.services:
        database.manager.shoal("service", "restore", "--yes", service)
    database.project.check("start")
    database.wait_healthy()
    database.check_restored("w-saved")


@before_release(POSTGRES)
def test_dump_is_loaded_into_the_primary(database):
    if database.example is not POSTGRES:
        pytest.skip("the manual has no dump commands for this example")
    changes = {
        "-d postgres": "-d postgres && bash /usr/local/bin/start-patroni set-passwords",
        "shop_db": "postgres_db",
    }
    database.follow("back-up-volumes.md", "pg_dumpall", **changes)
    assert mentions(database.follow("highly-available-database.md", "shoal volume backup"), "output")
    database.replace_data("w-newer")
    with fails_with("service restore postgres_db"):
        database.manager.shoal("volume", "restore", "--force", "postgres_data")
    database.follow("highly-available-database.md", "--at")
    database.check_restored("w-saved")
    database.follow("highly-available-database.md", "--undo")
    database.check_restored("w-newer")

    database.manager.shoal("service", "update", "--restore-cmd", "cat >/dev/null; exit 3", database.service)
    with fails_with("exit code 3", "unchanged"):
        database.manager.shoal("service", "restore", "--yes", database.service)
    database.wait_healthy()
    database.check_keys("w-newer", "w-more")
    database.manager.shoal("service", "update", "--backup-cmd", "", database.service)


@before_release(POSTGRES)
def test_empty_replicas_wait_for_the_only_one_with_data_and_are_scaled_down(database):
    if database.example is not POSTGRES:
        pytest.skip("test_stateful.py covers the other examples")
    database.manager.shoal("volume", "backup", "postgres_data.3")
    database.project.check("down", "--volumes", "--yes")
    database.manager.shoal("volume", "restore", "--force", "--node", "m2", "postgres_data.3")
    for name in POSTGRES.secrets:
        database.manager.shoal("secret", "rm", name)
    database.follow("highly-available-database.md", "secret create db-password")
    database.check_restored("w-saved")

    database.follow("highly-available-database.md", "take-over")
    database.write("w-scaled")
    assert database.get_tasks().keys() == {1, 2}
