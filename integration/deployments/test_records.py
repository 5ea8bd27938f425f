"""The timeline and the audit log keep what they have said, and each stop and kill is recorded once."""

import json

import pytest

from integration.conftest import IMAGE
from testkit.api_client import filtered
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.fixture(scope="module")
def cluster(archive, tmp_path_factory):
    with Cluster("records", tmp_path_factory.mktemp("records"), network="10.97.212") as cluster:
        cluster.bring_up(managers=1, workers=0, archive=archive)
        yield cluster


def read_timeline(manager, *flags):
    return json.loads(manager.shoal("status", "--since=1h", "--format=json", *flags))["Entries"]


def test_the_records_of_a_stack_outlive_it(manager, tmp_path):
    def deploy(command):
        web = {
            "image": IMAGE,
            "init": True,
            "command": command,
            "deploy": {"update_config": {"monitor": "1s"}},
        }
        (tmp_path / "stack.yml").write_text(json.dumps({"services": {"web": web}}))
        flags = ("--detach=false", "--resolve-image=never", "--rollback-on-failure")
        manager.shoal("stack", "deploy", *flags, "-c", f"{tmp_path}/stack.yml", "shop")

    def read_records():
        timeline = [entry for entry in read_timeline(manager) if entry["Kind"] == "deployment"]
        return timeline, [entry for entry in manager.get("/shoal/audit") if "Revision" in entry]

    deploy("sleep 1000")
    with pytest.raises(CommandFailed):
        deploy("sh -c 'exit 3'")
    manager.wait_running("shop_web", 1)
    manager.docker("node", "update", "--availability=drain", "m1")
    wait_until(lambda: not manager.tasks("shop_web"), what="the task has stopped")
    stops = manager.shoal("service", "ps", "--format={{.StopReason}}", "shop_web")
    assert mentions(stops, "m1", "drained")
    assert mentions(stops, "updated")
    assert "drained" in manager.shoal("service", "ps", "shop_web")
    assert any(mentions(entry["Reason"], "m1", "drained") for entry in read_timeline(manager, "--stack=shop"))
    manager.docker("node", "update", "--availability=active", "m1")

    timeline, audit = read_records()
    assert [(entry["Revision"], entry.get("Outcome"), entry["By"].split()[0]) for entry in audit] == [
        (1, None, "root"),
        (1, "successful", "Shoal"),
        (2, None, "root"),
        (2, "failed", "Shoal"),
        (3, None, "Shoal"),
        (3, "successful", "Shoal"),
    ]
    assert all(entry["Services"] == ["shop_web"] for entry in audit)
    manager.shoal("stack", "rm", "--detach=false", "shop")
    assert read_records() == (timeline, audit)
    assert len(timeline) == len(audit)
    assert "shop_web" in manager.shoal("audit")


def test_the_kill_of_a_child_is_counted_once_and_explains_no_later_exit(manager):
    script = "dd if=/dev/zero of=/dev/null bs=40M count=1; until [ -e /end ]; do sleep 0.1; done; exit 3"
    flags = ("--detach", "--no-resolve-image", "--limit-memory=16M", "--restart-condition=none")
    manager.docker("service", "create", *flags, "--name=hog", IMAGE, "sh", "-c", script)

    def count_kills():
        return sum(entry["Count"] for entry in read_timeline(manager) if entry["Kind"] == "memory")

    def list_failed():
        tasks = manager.get(filtered("/tasks", service=["hog"]))
        return [task for task in tasks if task["Status"]["State"] == "failed"]

    wait_until(count_kills, what="the kill is reported", seconds=60, every=0.5)
    manager.shoal("exec", "--detach", "hog", "touch", "/end")
    (task,) = wait_until(list_failed, what="the task exits")
    assert mentions(task["Status"]["Err"], "3", "earlier")
    assert count_kills() == 1
