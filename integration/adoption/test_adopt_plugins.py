"""A service with managed volume and log plugins works on Shoal as it did on Swarm."""

import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from testkit.adoption_rig import AdoptionLab
from testkit.api_client import get
from testkit.assertions import fails_with
from testkit.engines.managed_plugin import build_plugin, created_plugin
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
PLUGIN = "localhost/driver"


@pytest.fixture
def plugins():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def lab(plugins):
    with (
        tempfile.TemporaryDirectory(prefix="plug-", ignore_cleanup_errors=True) as directory,
        AdoptionLab("plug", Path(directory), nodes=2, managers=1) as lab,
    ):
        yield lab


def test_service_with_plugins_survives_a_migration_and_a_move(lab, plugins, tmp_path):
    storage, docker = tmp_path / "storage", lab.run_docker_on_shoal
    storage.mkdir()
    (storage / "starts").touch()
    source = build_plugin(tmp_path, storage)

    def create(client, name, volume_driver, log_driver):
        client(
            *("service", "create", "-d", "--no-resolve-image", "--name", name, "--stop-grace-period", "1s"),
            *("--mount", f"src={name},dst=/v,volume-driver={volume_driver}", "--log-driver", log_driver),
            *(
                "-e",
                "NODE={{.Node.Hostname}}",
                "lab",
                "sh",
                "-c",
                "echo $NODE | tee -a /v/starts; sleep 9999",
            ),
        )

    def wait_for_starts(*nodes):
        wait_until(lambda: (storage / "starts").read_text().split() == [*nodes], what=f"starts on {nodes}")

    def list_plugins(socket):
        plugins = get(socket, "/nodes/n1")["Description"]["Engine"]["Plugins"]
        return {(plugin["Type"], plugin["Name"]) for plugin in plugins if PLUGIN in plugin["Name"]}

    for engine in lab.engines.values():
        plugins.enter_context(created_plugin(engine.socket, PLUGIN, source))
    lab.run_docker("plugin", "enable", PLUGIN)
    create(lab.run_docker, "db", PLUGIN, f"{PLUGIN}:latest")
    wait_for_starts("n1")
    wait_until(lambda: "1/1" in lab.run_docker("service", "ls"), what="Swarm reports the task")
    on_swarm = list_plugins(lab.engines["n1"].socket)

    # The task keeps running without its plugin, but its replacement would stay pending.
    lab.run_docker("plugin", "disable", "--force", PLUGIN)
    wait_until(lambda: not list_plugins(lab.engines["n1"].socket), what="Swarm drops the plugin")
    with fails_with("db", "could not be replaced"):
        lab.adopt("plan")
    lab.run_docker("plugin", "enable", PLUGIN)
    wait_until(lambda: list_plugins(lab.engines["n1"].socket), what="Swarm lists the plugin again")

    lab.adopt("run")
    docker("service", "update", "-d", "--force", "--no-resolve-image", "db")
    wait_for_starts("n1", "n1")
    assert list_plugins(lab.get_socket_path("n1")) == on_swarm

    docker("node", "update", "--availability", "drain", "n1")
    wait_until(lambda: "missing plugin" in docker("service", "ps", "--no-trunc", "db"), what="the task waits")
    docker("plugin", "enable", PLUGIN, node="n2")
    wait_for_starts("n1", "n1", "n2")
    wait_until(lambda: "n2" in docker("service", "logs", "--raw", "db"), what="the plugin returns the log")

    Path(source, "rootfs", "short").touch()  # Docker rejects two plugins with the same files
    plugins.enter_context(created_plugin(lab.get_socket_path("n2"), "short", source))
    docker("plugin", "enable", "short", node="n2")
    create(docker, "new", "short:latest", "short")
    wait_for_starts("n1", "n1", "n2", "n2")

    wait_until(lambda: not docker("ps", "-q"), what="the drained node is empty")
    docker("plugin", "disable", "--force", PLUGIN)
    wait_until(lambda: not list_plugins(lab.get_socket_path("n1")), what="the node drops the plugin")
