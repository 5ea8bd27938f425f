"""Tasks, networking, a failover and a shutdown import nothing, so they work after the files were upgraded."""

import os
import shutil
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, create
from testkit.api_client import send_request
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

PROGRAM = """
import os, sys
from node_agent.main import main
def record(event, arguments):
    if event == "import" and os.path.exists({path!r}):
        with open({path!r}, "a") as file:
            print(arguments[0], file=file)
sys.addaudithook(record)
main()
"""
TRAEFIK_LABELS = (
    "enable=true",
    "http.routers.site.rule=Host(`site.test`)",
    "http.services.site.loadbalancer.server.port=80",
)


def test_running_daemons_need_no_more_modules(tmp_path_factory, archive):
    directory = tmp_path_factory.mktemp("late")
    source, imports = directory / "source", directory / "imports"
    for package in ("manager", "node_agent", "shoal", "shoal_common", "stack_specs", "worker"):
        shutil.copytree(REPOSITORY / package, source / package)
    program = ("-P", "-c", PROGRAM.format(path=str(imports)))
    with Cluster("late", directory, program=program, source=source) as cluster:
        first = cluster.bring_up(managers=3, workers=1, archive=archive, image=IMAGE)
        first.docker("config", "create", "proxy", "-", stdin=b"http: {middlewares: {zip: {compress: {}}}}")
        first.shoal("swarm", "update", "--traefik-labels", "--traefik-files", "proxy")
        leader = cluster.leader()
        followers = [node for name, node in cluster.daemons.items() if name != "w1" and node is not leader]
        worker = cluster.daemons["w1"]
        worker.stop()  # the join has loaded modules that a restarted daemon may lack
        offset = len(worker.log.read_text())
        worker.start()
        wait_until(lambda: "established session" in worker.log.read_text()[offset:], what="it has a session")
        for node in followers:
            maps = Path(f"/proc/{node.pid}/maps")
            wait_until(lambda maps=maps: "_yaml" in maps.read_text(), what="it can read the Traefik file")
        imports.touch()
        os.utime(source / "shoal_common/version.py", (1, 1))  # as an installer does

        first.docker("network", "create", "--driver", "overlay", "--opt", "encrypted", "back")
        first.docker("secret", "create", "key", "-", stdin=b"key")
        create(
            first, "app", "--mode", "global", "--network", "back", "--publish", "8080:80", "--secret", "key"
        )
        create(
            first,
            "site",
            *(f"--label=traefik.{label}" for label in TRAEFIK_LABELS),
            "--constraint",
            "node.role==manager",
        )
        first.wait_running("app", 4)
        first.wait_running("site", 1)

        leader.kill()
        successor = cluster.leader(followers)
        create(successor, "next", "--constraint", "node.role==worker")
        successor.wait_running("next", 1)
        successor.docker("service", "rm", "next")
        wait_until(lambda: len(worker.running().splitlines()) == 1, what="the task has stopped")

        assert imports.read_text() == ""

        assert send_request(successor, "GET", "/metrics").code == "installation_changed"
        assert imports.read_text().split() == ["node_agent.listeners.node_metrics"]

        imports.write_text("")
        for node in (worker, *followers):
            node.stop()
            assert node.process.returncode == 0, node.tail()
        assert imports.read_text() == ""
