"""A Compose project runs on a real swarm with the commands that people know: it changes, fails with a reason,
shows its logs, and keeps its data.
"""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from shoal_common.api.stacks.project_data import STOPPED_REPLICAS
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
Shoal = Callable[..., str]
SHOP = """
name: pshop
x-quick: &quick {image: shoal-lab, init: true, stop_grace_period: 0s}
services:
  web:
    <<: *quick
    command: sh -c 'echo $$GREETING; exec sleep 1000'
    environment: {GREETING: hello}
    volumes: ["data:/data"]
    depends_on: [db]
  db: {<<: *quick, command: sleep 1000, networks: {default: {ipv4_address: 10.213.0.9}}}
networks: {default: {ipam: {config: [{subnet: 10.213.0.0/24}]}}}
volumes: {data: {}}
"""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    file = tmp_path / "compose.yaml"
    file.write_text(SHOP)
    return file


@pytest.fixture
def shoal(manager: Daemon, shop: Path) -> Iterator[Shoal]:
    """Run a command of `shoal project` for the shop."""

    def run(command: str, *words: str) -> str:
        return manager.shoal("project", "--file", str(shop), command, *words)

    yield run
    run("down", "--volumes", "--yes")


def test_a_project_lives_as_on_one_host(shop: Path, shoal: Shoal) -> None:
    assert "+ service  web" in shoal("up", "-d")
    assert shoal("ps", "--services").split() == ["db", "web"]
    wait_until(lambda: shoal("logs", "web") == "web-1  | hello", what="its greeting")
    assert "10.213.0.9" in shoal("exec", "web", "nslookup", "db")
    shoal("exec", "web", "sh", "-c", "echo kept > /data/file")

    shop.write_text(SHOP.replace("hello", "welcome"))
    changed = shoal("up", "-d", "--scale", "db=2")
    assert mentions(changed, "~ service  web", "environment", "restarts 1 task")
    wait_until(lambda: "web-1  | welcome" in shoal("logs", "web"), what="its new greeting")
    assert len(shoal("ps", "-q", "db").split()) == 2

    assert shoal("run", "--rm", "--no-deps", "web", "cat", "/data/file") == "kept"

    shop.write_text(SHOP.replace("exec sleep 1000", "echo no license >&2; exit 3"))

    def refusal() -> str:
        """What `up` says of a program that ends. It does not wait for a node that tells it late."""
        try:
            shoal("up", "-d")
        except CommandFailed as failed:
            return failed.output
        return ""

    said = wait_until(refusal, what="`up` names the reason")
    assert "web-1  | no license" in said
    assert said.count("exit code 3") == 1
    assert mentions(shoal("up", "--dry-run"), "~ service  web", "exited")

    shoal("down")
    assert shoal("ps", "-a", "-q") == ""
    shop.write_text(SHOP)
    shoal("up", "-d")
    assert shoal("exec", "web", "cat", "/data/file") == "kept"


def test_scaling_a_stopped_service_starts_it(manager: Daemon, shoal: Shoal) -> None:
    shoal("up", "-d", "db")
    shoal("stop")
    manager.shoal("service", "scale", "-d", "pshop_db=2")
    assert STOPPED_REPLICAS not in manager.get("/services/pshop_db")["Spec"]["Labels"]
    shoal("restart", "db")
    assert len(shoal("ps", "-q", "db").split()) == 2
    shoal("stop")
    assert shoal("ps", "-q") == ""
    shoal("start", "db")
    assert len(shoal("ps", "-q", "db").split()) == 2


def test_down_deletes_a_volume_only_while_the_project_owns_it(
    manager: Daemon, shop: Path, shoal: Shoal
) -> None:
    def deploy(text: str, owner: str) -> None:
        shop.write_text(text)
        shoal("up", "-d")
        wait_until(
            lambda: (
                [row.get("Project") for row in manager.get("/shoal/volumes") if row["Name"] == "pshop_data"]
                == [owner]
            ),
            what="the owner is recorded",
        )

    def remove_without_files() -> None:
        shoal("down")
        manager.shoal("-p", "pshop", "down", "--volumes", "--yes")

    deploy(SHOP, "pshop")
    shoal("exec", "web", "touch", "/data/kept")
    deploy(SHOP.replace("{data: {}}", "{data: {external: true, name: pshop_data}}"), "")
    remove_without_files()
    deploy(SHOP, "pshop")
    assert shoal("exec", "web", "ls", "/data") == "kept"
    remove_without_files()
    assert "pshop_data" not in manager.shoal("volume", "ls", "--all-nodes")


def test_service_starts_again_after_its_dependency_has_finished(shop: Path, shoal: Shoal) -> None:
    shop.write_text("""
    name: pshop
    services:
      setup: {image: shoal-lab, command: "true"}
      web:
        image: shoal-lab
        command: sh -c 'echo up >>/data/starts; until rm /data/crash; do sleep 0.2; done; exit 1'
        stop_grace_period: 0s
        restart: always
        volumes: ["data:/data"]
        depends_on: [setup]
    volumes: {data: {}}
    """)

    def count_starts() -> int:
        return len(shoal("exec", "web", "cat", "/data/starts").split())

    shoal("up", "-d")
    wait_until(lambda: shoal("ps", "--services").split() == ["web"], what="setup has finished")
    shoal("restart", "web")
    wait_until(lambda: count_starts() == 2, what="web has restarted")
    shoal("run", "--rm", "web", "touch", "/data/crash")
    wait_until(lambda: count_starts() == 3, what="web has restarted after its crash")
    shoal("rm", "--force", "setup")
    shoal("exec", "-d", "web", "touch", "/data/crash")
    wait_until(lambda: count_starts() == 4, what="web has restarted without its dependency")


def test_host_port_answers_on_every_node_while_its_container_port_changes(
    cluster: Cluster, manager: Daemon, shop: Path, shoal: Shoal
) -> None:
    text = """
    name: pshop
    services:
      web:
        image: shoal-lab
        command: sh -c 'echo PORT >index.html; sleep 1; exec httpd -f -p PORT'
        stop_grace_period: 0s
        ports: [{target: PORT, published: 18437, mode: host}]
        deploy: {update_config: {order: start-first, monitor: 1s}}
    """
    shop.write_text(text.replace("PORT", "80"))
    shoal("up", "-d")
    addresses = [daemon.address for daemon in cluster.daemons.values()]
    with Traffic(
        manager.host, addresses, port=18437, target="/", keep_alive_clients=0, one_shot_clients=1, pause=0.1
    ) as traffic:

        def wait_for_answers(body: str) -> None:
            wait_until(
                lambda: {item.via for item in traffic.answered if item.body == body} == {*addresses},
                what="every node answers",
            )

        wait_for_answers("80\n")
        started = time.monotonic()
        shop.write_text(text.replace("PORT", "81"))
        shoal("up", "-d")
        wait_for_answers("81\n")
    assert [item for item in traffic.failures if item.at > started] == []


def test_the_old_version_serves_during_a_migration_and_after_one_that_failed(
    shop: Path, shoal: Shoal
) -> None:
    steps = """
    pre_start:
      - command: sh -c 'echo $$GREETING >> /data/migrations; test $$GREETING != broken'
    post_start:
      - command: sh -c 'id -u > /tmp/owner'
        user: "1000"
    depends_on: [db]"""
    shop.write_text(SHOP.replace("\n    depends_on: [db]", steps))
    shoal("up", "-d")
    assert shoal("exec", "web", "cat", "/data/migrations", "/tmp/owner").split() == ["hello", "1000"]

    shop.write_text(shop.read_text().replace("hello", "broken"))
    with pytest.raises(CommandFailed) as failed:
        shoal("up", "-d")
    assert mentions(failed.value.output, "web", "pre_start", "exit code 1")
    assert shoal("exec", "web", "sh", "-c", "echo $GREETING") == "hello"
    assert shoal("exec", "web", "cat", "/data/migrations").split() == ["hello", "broken"]


@pytest.mark.soak
def test_a_service_that_starts_again_has_the_edited_files_beside_it(shop: Path, shoal: Shoal) -> None:
    mounts = '"data:/data", "./conf:/etc/shop:ro", "./file:/etc/file:ro"'
    shop.write_text(SHOP.replace('"data:/data"', mounts))
    (shop.parent / "conf").mkdir()
    for text, command in (("first", "up -d"), ("second", "restart web"), ("third", "up -d --force-recreate")):
        for path in ("conf/site", "file"):
            (shop.parent / path).write_text(text)
        shoal(*command.split())
        assert shoal("exec", "web", "cat", "/etc/shop/site", "/etc/file") == text * 2

    # It starts also if the file has an error by now.
    shop.write_text(shop.read_text().replace("depends_on: [db]", "uts: container:other"))
    with fails_with("uts", "container"):
        shoal("up", "-d")
    shoal("restart", "web")
    assert shoal("exec", "web", "cat", "/etc/shop/site", "/etc/file") == "thirdthird"


def test_a_saved_file_reaches_the_running_container(shop: Path, shoal: Shoal, manager: Daemon) -> None:
    watch = "{path: ./src, target: /src, action: sync, initial_sync: true}"
    shop.write_text(SHOP.replace("\n    depends_on: [db]", f"\n    develop: {{watch: [{watch}]}}"))
    source = shop.parent / "src" / "file"
    source.parent.mkdir()
    source.write_text("first")
    shoal("up", "-d", "web")

    def there() -> str:
        return shoal("exec", "web", "sh", "-c", "cat /src/file || true")

    command = (
        str(Path(sys.executable).with_name("shoal")),
        "-H",
        manager.url,
        "project",
        "--file",
        str(shop),
    )
    watching = subprocess.Popen((*command, "watch", "--no-up"), stdout=subprocess.DEVNULL)
    try:
        wait_until(lambda: there() == "first", what="the file is there from the beginning")
        source.write_text("second")
        wait_until(lambda: there() == "second", what="the change is there")
    finally:
        watching.kill()
        watching.wait()


@pytest.mark.soak
def test_data_that_was_written_on_another_node_is_found_and_chosen(
    shoal: Shoal, manager: Daemon, cluster: Cluster
) -> None:
    shoal("up", "-d")
    shoal("exec", "web", "sh", "-c", "echo older > /data/file")
    (volume,) = [volume for volume in manager.get("/shoal/volumes") if volume["Name"] == "pshop_data"]
    home = volume["Home"]["Node"]
    shoal("down")

    other = "w2" if home == "w1" else "w1"
    write = ("sh", "-c", "echo newer > /data/file")
    cluster.daemons[other].engine("run", "--rm", "--volume", "pshop_data:/data", "shoal-lab", *write)
    with pytest.raises(CommandFailed) as refused:
        shoal("up", "-d")
    assert mentions(refused.value.output, "pshop_data", f"{home} (6B", f"{other} (6B")

    shoal("up", "-d", "--primary-node", other)
    assert shoal("exec", "web", "cat", "/data/file") == "newer"


@pytest.mark.soak
def test_dry_run_uploads_nothing_and_a_failed_up_is_rolled_back(
    shop: Path, shoal: Shoal, manager: Daemon
) -> None:
    """The leader also restarts a dependent before `up` returns."""
    text = SHOP.replace('"data:/data"', '"./conf:/etc/shop:ro"').replace(
        "depends_on: [db]", "depends_on: {db: {condition: service_started, restart: true}}"
    )
    shop.write_text(text)
    (shop.parent / "conf").mkdir()
    (shop.parent / "conf" / "site").write_text("first")
    images = manager.shoal("image", "ls", "-q")
    assert "+ service  web" in shoal("up", "--dry-run")
    assert set(manager.shoal("image", "ls", "-q").split()) <= set(images.split())

    shoal("up", "-d")
    web = shoal("ps", "-q", "web")
    text = text.replace("command: sleep 1000", "command: sleep 2000")
    shop.write_text(text)
    assert "Restarting web" in shoal("up", "-d")
    assert shoal("ps", "-q", "web") not in ("", web)

    shop.write_text(text.replace("hello", "broken").replace("command: sleep 2000", "command: 'false'"))
    with fails_with("revision 3", "rollback to revision 2"):
        shoal("up", "-d", "--rollback-on-failure")
    assert shoal("exec", "web", "sh", "-c", "echo $GREETING") == "hello"
