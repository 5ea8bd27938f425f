"""After a bad night and a leader change, `status --since` alone gives each cause in order."""

import json
import time

import pytest

from integration.conftest import IMAGE
from integration.faults.rig import managers_but
from testkit.cluster_rig import Cluster
from testkit.forked_cli import shoal
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
IDLE = {"image": IMAGE, "init": True, "command": "sleep 1000"}


def test_a_night(cluster: Cluster, tmp_path):
    leader = cluster.leader()
    reader, _ = managers_but(cluster, leader)
    stays = {"placement": {"constraints": [f"node.hostname == {reader.name}"]}}

    def deploy(command):
        services = {
            "web": {**IDLE, "command": command, "deploy": {**stays, "update_config": {"monitor": "2s"}}},
            "queue": {**IDLE, "deploy": {**stays, "resources": {"limits": {"memory": "30M"}}}},
        }
        (tmp_path / "stack.yml").write_text(json.dumps({"services": services}))
        flags = ("--detach=false", "--resolve-image=never", "--rollback-on-failure")
        return shoal(
            "-H", reader.url, "stack", "deploy", *flags, "-c", f"{tmp_path}/stack.yml", "shop"
        ).returncode

    def read(*flags):
        return json.loads(reader.shoal("status", "--since", since, "--format", "json", *flags))["Entries"]

    def await_entry(text):
        wait_until(lambda: any(text in entry["Text"] for entry in read()), what=text, seconds=60, every=0.5)

    since = str(int(time.time()))
    assert deploy("sleep 1000") == 0
    assert deploy("sh -c 'exit 3'") != 0
    hog = "awk 'BEGIN { text = \"x\"; while (1) text = text text }'"
    assert shoal("-H", reader.url, "exec", "shop_queue.1", "sh", "-c", hog).returncode == 137
    await_entry("for lack of memory")
    job = ("--mode=replicated-job", "--restart-condition=none", "--name=report", "--no-resolve-image")
    reader.docker("service", "create", "--detach", *job, IMAGE, "false")
    await_entry("job report")
    reader.docker("node", "update", "--label-add", "db=true", reader.name)
    reader.docker("service", "update", "--detach", "--env-add", "TOKEN=hunter2", "shop_queue")
    reader.docker("service", "scale", "--detach", "shop_web=2")
    cluster.lose(leader)
    await_entry("was lost")

    text = reader.shoal("status", "--since", since)
    story = (
        "Revision 1 of shop was deployed",
        "Revision 2 of shop was deployed",
        "A task of shop_web crashed",
        "Revision 2 of shop failed",
        "Revision 3 of shop restored revision 1 [by Shoal]",
        "A process in a running task of shop_queue was killed for lack of memory",
        "A run of job report failed",
        f"node update {reader.name} label.db=true [by root",
        "service update shop_queue changed=env.TOKEN [by root",
        "service update shop_web replicas=2 [by root",
        f"Node {leader.name} was lost",
    )
    positions = [text.find(line) for line in story]
    assert -1 not in positions, text
    assert positions == sorted(positions), text
    assert "hunter2" not in text
    assert "The update of" not in text
    assert len(text.splitlines()) <= 26, text
    kinds = {entry["Kind"] for entry in read("--service", "shop_queue")}
    assert kinds - {"problem"} == {"deployment", "memory", "change", "node"}
    assert not any("report" in entry["Text"] for entry in read("--stack", "shop"))
