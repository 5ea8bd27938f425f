"""A Docker Swarm becomes a Shoal while its tasks run on, and goes back: real engines, a stack, requests all
the while.
"""

import json
import re
import secrets
import shutil
import tempfile
from base64 import b64encode
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from testkit.adoption_rig import AdoptionLab
from testkit.api_client import get
from testkit.assertions import fails_with
from testkit.host_state import files_with
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
STACK = """
services:
  web:
    image: lab
    command: sh -c 'hostname > /index.html; exec httpd -f -p 80 -h /'
    ports: ["8080:80"]
    networks: [front]
    stop_grace_period: 1s
    secrets: [key]
    deploy: {replicas: 2, endpoint_mode: vip}
  api:
    image: lab
    command: sh -c 'hostname > /index.html; exec httpd -f -p 80 -h /'
    networks: [front]
    stop_grace_period: 1s
    deploy: {replicas: 2, endpoint_mode: dnsrr}
  caller:
    image: lab
    command: >-
      sh -c 'row=0; while :; do
      if wget -qO /dev/null http://api/; then row=$$((row + 1)); echo answered;
      elif [ $$row -lt 20 ]; then row=0; else echo failed; fi;
      usleep 100000; done'
    stop_grace_period: 1s
    networks: [front]
  db:
    image: lab
    command: sh -c 'hostname > /named/who; hostname > /anonymous/who; exec sleep 100000'
    stop_grace_period: 1s
    volumes: ["named:/named", "/anonymous"]
    deploy: {placement: {constraints: ["node.hostname == n2"]}}
  each:
    image: lab
    command: sleep 100000
    stop_grace_period: 1s
    deploy: {mode: global}
  agent:
    image: lab
    command: sleep 100000
    stop_grace_period: 1s
    networks: [host]
networks:
  host: {name: host, external: true}
  front: {attachable: true}
volumes:
  named: {}
secrets:
  key: {file: KEY}
"""
"""The caller counts failures once twenty requests in a row were answered: before that, both tasks of `api`
need not be up.
"""
SERVICES = ("web", "api", "caller", "db", "each", "agent")
MARK = secrets.token_bytes(33)
SECRET = MARK + bytes(range(256))


@pytest.fixture(scope="module")
def lab() -> Iterator[AdoptionLab]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-move-"))
    (folder / "key").write_bytes(SECRET)
    (folder / "stack.yml").write_text(STACK.replace("KEY", str(folder / "key")))
    with AdoptionLab("move", folder, nodes=2, managers=1) as made:
        made.run_docker(
            "stack", "deploy", "--resolve-image", "never", "-c", str(folder / "stack.yml"), "shop"
        )
        made.run_docker(
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--name",
            "once",
            "--mode",
            "replicated-job",
            "lab",
            "echo",
            "done",
        )
        wait_until(lambda: has_come_up(made), what="the old swarm's services run")
        made.engines["n2"].docker(
            "run",
            "-d",
            "--name",
            "plain",
            "--stop-timeout",
            "1",
            "--network",
            "shop_front",
            "--network-alias",
            "helper",
            "lab",
            "sleep",
            "100000",
        )
        yield made
    shutil.rmtree(folder, ignore_errors=True)


def has_come_up(lab: AdoptionLab) -> bool:
    services = get(lab.engines["n1"].socket, "/services?status=true")
    return all(
        service["ServiceStatus"]["RunningTasks"] + service["ServiceStatus"].get("CompletedTasks", 0)
        >= max(1, service["ServiceStatus"]["DesiredTasks"])
        for service in services
    )


def processes(lab: AdoptionLab) -> Mapping[str, int]:
    """Of each container that runs, by its name."""
    found = {}
    for engine in lab.engines.values():
        for one in get(engine.socket, "/containers/json"):
            found[one["Names"][0]] = get(engine.socket, f"/containers/{one['Id']}/json")["State"]["Pid"]
    return found


def shown(socket: Path) -> Mapping[str, Any]:
    """What both APIs must say alike."""
    ingress = next(network["Id"] for network in get(socket, "/networks") if network.get("Ingress"))
    services = {
        one["ID"]: (
            one["Spec"]["Name"],
            one["Spec"]["Mode"],
            one["Spec"]["TaskTemplate"]["ContainerSpec"].get("Args"),
            [
                vip
                for vip in one["Endpoint"].get("VirtualIPs") or ()
                if vip.get("Addr") and vip["NetworkID"] != ingress
            ],
            one["Endpoint"].get("Ports"),
        )
        for one in get(socket, "/services")
    }
    tasks = {
        one["ID"]: (
            one["NodeID"],
            one.get("Slot"),
            [
                place["Addresses"]
                for place in one.get("NetworksAttachments") or ()
                if place.get("Addresses") and place["Network"]["ID"] != ingress
            ],
        )
        for one in get(socket, "/tasks")
        if one["Status"]["State"] in ("running", "complete")
    }
    nodes = {one["ID"]: (one["Spec"], one["Description"]["Hostname"]) for one in get(socket, "/nodes")}
    networks = {
        one["Id"]: (one["Name"], one["IPAM"]["Config"])
        for one in get(socket, "/networks")
        if one["Scope"] == "swarm" and not one["Ingress"]
    }
    return {
        "services": services,
        "tasks": tasks,
        "nodes": nodes,
        "networks": networks,
        "secrets": [one["ID"] for one in get(socket, "/secrets")],
    }


def test_a_plan_has_all_of_it_and_changes_nothing(lab: AdoptionLab) -> None:
    before, there = processes(lab), shown(lab.engines["n1"].socket)
    plan = json.loads(lab.adopt("plan", "--format", "json").partition("{")[2].join(["{", ""]))
    assert plan["InTheWay"] == []
    assert {one["Name"] for one in plan["There"]["Services"]} == {
        "once",
        *(f"shop_{name}" for name in SERVICES),
    }
    assert (processes(lab), shown(lab.engines["n1"].socket)) == (before, there)


def test_the_swarm_moves_and_no_task_is_restarted(lab: AdoptionLab) -> None:
    before, there = processes(lab), shown(lab.engines["n1"].socket)
    said = lab.adopt("run")
    assert processes(lab) == before, said
    assert shown(lab.get_socket_path("n1")) == there


def test_its_tasks_are_where_the_new_cluster_looks_for_them(lab: AdoptionLab) -> None:
    for host in ("n1", "n2"):
        answer = lab.curl(f"http://{lab.engines[host].host.address}:8080/", node="n1")
        assert re.fullmatch("[0-9a-f]{12}", answer)
    db = lab.run_docker_on_shoal("ps", "-q", "--filter", "name=shop_db", node="n2")
    assert lab.run_docker_on_shoal("exec", db, "cat", "/named/who", "/anonymous/who", node="n2").split() == [
        db,
        db,
    ]
    web = lab.run_docker_on_shoal("ps", "-q", "--filter", "name=shop_web").splitlines()[0]
    assert lab.run_docker_on_shoal("exec", web, "od", "-An", "-tx1", "-v", "/run/secrets/key").split() == [
        f"{byte:02x}" for byte in SECRET
    ]
    for name in ("plain", "helper"):
        assert "1 packets received" in lab.run_docker_on_shoal("exec", web, "ping", "-c", "1", name)


def test_the_log_of_a_job_that_was_done_before_is_still_there(lab: AdoptionLab) -> None:
    assert lab.run_docker_on_shoal("service", "logs", "--raw", "once").split() == ["done"]


def test_its_secrets_are_on_no_disk(lab: AdoptionLab) -> None:
    """Neither as they are, nor as JSON has them."""
    assert files_with(lab.directory, MARK, b64encode(MARK)) == [lab.directory / "key"]


def test_requests_between_tasks_did_not_fail_and_names_are_found_as_before(lab: AdoptionLab) -> None:
    def lines() -> list[str]:
        return lab.run_docker_on_shoal("service", "logs", "--raw", "shop_caller").split()

    before = lines().count("answered")
    assert before > 20
    wait_until(lambda: lines().count("answered") > before + 20, what="requests go on")
    assert "failed" not in lines()


def test_a_new_task_has_what_the_old_one_had(lab: AdoptionLab) -> None:
    lab.run_docker_on_shoal(
        "service", "update", "--force", "--no-resolve-image", "--detach=false", "shop_web"
    )
    web = lab.run_docker_on_shoal("ps", "-q", "--filter", "name=shop_web").splitlines()[0]
    assert lab.run_docker_on_shoal("exec", web, "od", "-An", "-tx1", "-v", "/run/secrets/key").split() == [
        f"{byte:02x}" for byte in SECRET
    ]


@pytest.mark.soak
def test_the_old_swarm_comes_back_with_its_volumes(lab: AdoptionLab) -> None:
    if not any(lab.directory.glob("*/engine/data/swarm-before-shoal")):  # only the soak tests were selected
        lab.adopt("run")
    lab.adopt("undo", "-y")
    wait_until(lambda: has_come_up(lab), what="the old swarm's services run again")
    names = {service["Spec"]["Name"] for service in get(lab.engines["n1"].socket, "/services")}
    assert names == {"once", *(f"shop_{name}" for name in SERVICES)}
    assert len(get(lab.engines["n2"].socket, "/volumes")["Volumes"]) >= 3
    for engine in lab.engines.values():  # nothing of ours is in its way
        assert "Failed creating ingress network" not in (engine.folder / "log").read_text()


@pytest.mark.soak
@pytest.mark.parametrize("said", ["Prepared all hosts", "tasks frozen for"])
def test_a_move_that_was_killed_goes_on(lab: AdoptionLab, said: str) -> None:
    before = processes(lab)
    lab.kill_adopt("run", after_output=said)
    if changes := said == "Prepared all hosts":  # the old swarm still runs meanwhile
        lab.run_docker("config", "create", "late", str(lab.directory / "key"))
    lab.adopt("run")
    assert processes(lab) == before
    assert not changes or "late" in lab.run_docker_on_shoal("config", "ls")
    lab.kill_adopt("undo", "-y", after_output="rejoined the old swarm")
    lab.adopt("undo", "-y")
    wait_until(lambda: has_come_up(lab), what="the old swarm's services run again")


@pytest.mark.soak
def test_a_move_that_is_finished_has_no_way_back(lab: AdoptionLab) -> None:
    lab.adopt("run")
    lab.adopt("finish", "-y")
    assert not list(lab.directory.glob("*/engine/data/swarm-before-shoal"))
    with fails_with("shoal swarm adopt run"):
        lab.adopt("undo", "-y")
