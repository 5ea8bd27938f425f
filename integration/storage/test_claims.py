"""Replicas keep the files that they last wrote, through opt-outs, moves and scaling. The tasks themselves answer."""

import json
import re
import time
from contextlib import suppress

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(600)]
OPT_OUT = "io.shoal.sticky=false"
IDLE = {"image": "shoal-lab", "command": ["sleep", "100000"], "stop_grace_period": "0s"}


@pytest.fixture(scope="module")
def cluster(archive, tmp_path_factory):
    with Cluster("claims", tmp_path_factory.mktemp("claims"), network="10.97.175") as cluster:
        cluster.bring_up(managers=1, workers=1, archive=archive)
        yield cluster


@pytest.fixture
def site(manager, tmp_path):
    """Only w1 is active at first."""
    site = Site(manager, tmp_path)
    site.set_availability(m1="pause", w1="active")
    yield site
    manager.remove_services()


class Site:
    def __init__(self, manager, directory):
        self.manager, self.directory = manager, directory

    def set_availability(self, **nodes):
        for node, availability in nodes.items():
            flags = ["--label-add=io.shoal.drain-volumes=keep"] if availability == "drain" else []
            self.manager.docker("node", "update", f"--availability={availability}", *flags, node)

    def write_file(self, services, **volume):
        names = {mount.partition(":")[0] for service in services.values() for mount in service["volumes"]}
        services = {name: {**IDLE, **service} for name, service in services.items()}
        file = self.directory / "stack.json"
        file.write_text(json.dumps({"services": services, "volumes": dict.fromkeys(names, volume)}))
        return str(file)

    def deploy(self, stack, **services):
        self.manager.docker(
            "stack", "deploy", "--resolve-image=never", "-c", self.write_file(services), stack
        )

    def update(self, service, *flags):
        before = {task["ID"] for task in self.manager.tasks(service)}
        self.manager.docker("service", "update", "--detach", "--no-resolve-image", "--force", *flags, service)
        wait_until(
            lambda: {task["ID"] for task in self.manager.tasks(service)} - before,
            what="a new task runs",
            seconds=60,
        )

    def run(self, replica, *command):
        def attempt():
            with suppress(CommandFailed):
                return [self.manager.shoal("exec", replica, *command).split()]

        return wait_until(attempt, what=f"{replica} answers", seconds=60)[0]

    def write(self, replica, name):
        self.run(replica, "touch", f"/data/{name}")

    def read(self, replica):
        return self.run(replica, "ls", "/data")

    def list_nodes(self, service, count):
        nodes = {node["ID"]: node["Description"]["Hostname"] for node in self.manager.get("/nodes")}
        tasks = sorted(self.manager.wait_running(service, count), key=lambda task: task["Slot"])
        return [nodes[task["NodeID"]] for task in tasks]

    def list_copies(self, volume):
        """Return the rest of each row of `volume ls --long`, by node."""
        rows = (line.split(maxsplit=2) for line in self.manager.shoal("volume", "ls", "--long").splitlines())
        return {row[1]: row[2] for row in rows if row[0] == volume}


def test_a_stack_that_failed_over_keeps_its_newer_data_and_can_return_to_the_older(site, manager):
    site.deploy("a", notes={"volumes": ["notes:/data"]})
    site.write("a_notes.1", "january")
    site.set_availability(m1="active", w1="drain")
    wait_until(
        lambda: OPT_OUT in manager.docker("service", "ps", "--no-trunc", "a_notes"), what="the wait names it"
    )
    manager.docker("service", "update", "--detach", "--no-resolve-image", f"--label-add={OPT_OUT}", "a_notes")
    site.write("a_notes.1", "february")
    site.set_availability(w1="active")
    assert mentions(site.list_copies("a_notes")["m1"], "a_notes.1")
    assert "unused" not in manager.shoal("volume", "ls", "--long")

    site.deploy("a", notes={"volumes": ["notes:/data"]})
    site.update("a_notes")
    assert site.read("a_notes.1") == ["february"]
    assert "a_notes: stays on m1" in manager.shoal("service", "inspect", "--pretty", "a_notes")
    assert "a_notes: stays on m1" in manager.shoal("service", "why", "a_notes")

    (problem,) = (one for one in manager.problems("volume_stale_copy") if "a_notes" in one["Title"])
    manager.shoal(*re.search(r"`shoal (volume set-primary .*?)`", problem["Meanwhile"])[1].split())
    wait_until(lambda: site.read("a_notes.1") == ["january"], what="the older data is back")
    manager.shoal("volume", "set-primary", "a_notes", "m1")
    wait_until(lambda: site.read("a_notes.1") == ["february"], what="the newer data was kept too")


def test_a_project_keeps_what_it_wrote_while_its_volume_was_not_sticky(site, manager):
    def up(*flags, **volume):
        file = site.write_file({"wiki": {"volumes": ["pages:/data"], "restart": "always"}}, **volume)
        return manager.shoal("-p", "p", "up", "--file", file, "--detach", "--yes", *flags)

    assert "pages: stays on" in up("--dry-run")
    up()
    site.write("p_wiki.1", "january")
    site.set_availability(m1="active", w1="drain")
    up(labels={"io.shoal.sticky": "false"})
    site.write("p_wiki.1", "february")
    site.set_availability(w1="active")
    up()
    assert site.read("p_wiki.1") == ["february"]


def test_a_new_replica_stays_off_a_move_and_all_replicas_move_together(site, manager):
    hold = {
        "io.shoal.volume-move-cmd": "sh -c 'touch /tmp/moving; until test -e /data/go; do sleep 0.2; done'"
    }
    site.deploy("g", web={"volumes": ["up:/data"], "deploy": {"labels": hold}})
    site.write("g_web.1", "first")
    site.set_availability(m1="active")
    wait_until(lambda: "here" in site.list_copies("g_up")["w1"], what="the volume has a record")
    manager.shoal("volume", "move", "--detach", "g_up", "m1")
    site.run("g_web.1", "ls", "/tmp/moving")
    manager.docker("service", "scale", "--detach", "g_web=3")
    assert site.list_nodes("g_web", 3) == ["w1"] * 3
    site.write("g_web.2", "second")

    manager.shoal("volume", "move", "--stop", "g_up")
    site.write("g_web.3", "go")
    manager.shoal("volume", "move", "g_up", "m1")
    assert site.list_nodes("g_web", 3) == ["m1"] * 3
    site.write("g_web.3", "third")
    for slot in (1, 2, 3):
        assert site.read(f"g_web.{slot}") == ["first", "go", "second", "third"]


def test_a_further_replica_is_listed_with_its_copy_which_no_move_overwrites(site, manager):
    site.deploy("c", db={"volumes": ["pg:/data"], "deploy": {"placement": {"max_replicas_per_node": 1}}})
    site.write("c_db.1", "first")
    site.set_availability(m1="active")
    manager.docker("service", "scale", "--detach", "c_db=2")
    site.write("c_db.2", "second")
    wait_until(lambda: "copy of c_db.2 here" in site.list_copies("c_pg")["m1"], what="the copy has a name")
    assert "c_db.2" not in site.list_copies("c_pg")["w1"]
    assert any("c_db" in note["Title"] for note in manager.get("/shoal/status")["Notes"])

    for replicas in (2, 1):
        manager.docker("service", "scale", "--detach", f"c_db={replicas}")
        manager.wait_running("c_db", replicas)
        with pytest.raises(CommandFailed) as refusal:
            manager.shoal("volume", "move", "c_pg", "m1", timeout=60)
        assert "c_db.2" in str(refusal.value)
        assert "Remove it" not in str(refusal.value)
    manager.docker("service", "scale", "--detach", "c_db=2")
    assert site.read("c_db.2") == ["second"]


def test_services_that_share_a_volume_start_together_and_a_log_volume_pins_nothing(site, manager):
    site.set_availability(m1="active")
    site.deploy("b", app={"volumes": ["static:/data"]}, web={"volumes": ["static:/data:ro"]})
    site.write("b_app.1", "index.html")
    assert site.read("b_web.1") == ["index.html"]

    site.deploy("n", web={"volumes": ["logs:/var/log/nginx"]})
    (node,) = site.list_nodes("n_web", 1)
    time.sleep(2)  # a pin would be recorded within a second
    site.set_availability(**{node: "drain"})
    wait_until(lambda: site.list_nodes("n_web", 1) != [node], what="the task has moved")


def test_a_one_off_command_pins_no_volume_of_a_stack(site, manager):
    services = {"api": {"volumes": ["uploads:/data"], "deploy": {"replicas": 2}}}
    site.deploy("prod", **services)
    site.write("prod_api.1", "photo")
    site.set_availability(m1="active")
    run = ("project", "run", "--file", site.write_file(services), "--project-name", "prod", "--no-deps", "-T")
    assert "photo" in manager.shoal(*run, "api", "ls", "/data")
    site.set_availability(w1="drain")
    wait_until(lambda: site.list_nodes("prod_api", 2) == ["m1", "m1"], what="both replicas have moved")
