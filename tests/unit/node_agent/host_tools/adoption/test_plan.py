"""What the plan says of a swarm as Docker 20.10 told of it, and of each thing in it that Shoal does otherwise
or not at all.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from node_agent.host_tools.adoption.blockers import is_update_active
from node_agent.host_tools.adoption.hosts import HostStepError
from node_agent.host_tools.adoption.inspect_host import EngineReport, HostReport
from node_agent.host_tools.adoption.lan_networks import with_config
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.plan import MigrationPlan, make_plan
from node_agent.host_tools.adoption.plan_entries import PlanEntry
from node_agent.host_tools.adoption.plan_report import format_plan, format_subject, summarize_blockers
from shoal_common.api.errors import ShoalError
from shoal_common.version import VERSION
from testkit.assertions import GoldenTable, assert_golden
from testkit.cluster_rig import REPOSITORY

GOLDEN = GoldenTable("adoption_plan")

RECORDED = json.loads((Path(__file__).parent / "docker-20.10.json").read_bytes())
"""`old`: an OldSwarm of three nodes; `looks`: what its hosts said."""
OLD = msgspec.convert(RECORDED["old"], OldSwarm)
WELL = {
    node_id: replace(report, version=VERSION)
    for node_id, report in msgspec.convert(RECORDED["looks"], dict[str, HostReport]).items()
}
ALPHA, BETA = (
    node["ID"] for node in sorted(OLD.nodes, key=lambda node: str(node["Description"]["Hostname"]))[:2]
)
TOOLS, SHOP = (
    next(network["Id"] for network in OLD.networks if network["Name"] == name)
    for name in ("tools", "shop_default")
)
CONTAINER = "Spec/TaskTemplate/ContainerSpec"


def altered(where: str, value: object) -> OldSwarm:
    """The recorded swarm with one member of one object set; objects are called by their names."""
    found = json.loads(json.dumps(RECORDED["old"]))
    *way, last = where.split("/")
    at: Any = found
    for name in way:
        at = (
            next(one for one in at if name in _names(one))
            if isinstance(at, list)
            else at.setdefault(name, {})
        )
    at[last] = value
    return msgspec.convert(found, OldSwarm)


def _names(one: Mapping[str, Any]) -> tuple[str, ...]:
    return (
        one.get("Name", ""),
        one["Spec"].get("Name", "") if "Spec" in one else "",
        one.get("Description", {}).get("Hostname", ""),
    )


def lines(notes: tuple[PlanEntry, ...], plan: MigrationPlan) -> list[str]:
    return [
        f"{format_subject(note, plan.inventory)}: {note.text}"
        + (f" -> {note.remediation}" if note.remediation else "")
        for note in notes
    ]


def said(old: OldSwarm, section: str, looks: Mapping[str, HostReport | ShoalError] = WELL) -> list[str]:
    """What a section has to say that it does not say of the recorded swarm."""
    plan, usual = make_plan(old, looks), make_plan(OLD, WELL)
    return [
        line
        for line in lines(getattr(plan, section), plan)
        if line not in lines(getattr(usual, section), usual)
    ]


@pytest.mark.parametrize(
    ("where", "value"),
    [
        ("networks/tools/IPAM/Config", [{"Subnet": "10.0.1.0/24"}, {"Subnet": "fd00::/64"}]),
        ("networks/tools/Options", {"encrypted": ""}),
        ("services/shop_db/Spec/EndpointSpec/Ports", [{"Protocol": "tcp", "TargetPort": 80}]),
        ("services/shop_db/Spec/TaskTemplate/Networks", [{"Target": TOOLS, "DriverOpts": {"a": "b"}}]),
        ("services/shop_db/Spec/TaskTemplate/Networks", [{"Target": TOOLS, "Aliases": ["web"]}]),
        ("services/proxy/Spec/TaskTemplate/Networks", [{"Target": SHOP, "Aliases": ["api"]}]),
        ("swarm/Spec/EncryptionConfig/AutoLockManagers", True),
        ("nodes/beta/Spec/Availability", "pause"),
        ("services/shop_db/UpdateStatus", {"State": "paused"}),
        ("swarm/Spec/CAConfig/ExternalCAs", [{"URL": "https://ca"}]),
    ],
)
def test_what_will_differ_is_said_by_name(where: str, value: object) -> None:
    found = said(altered(where, value), "differences")
    GOLDEN.check(f"difference: {where} = {value}", found)


@pytest.mark.parametrize(
    ("where", "value"),
    [
        ("nodes/beta/Status/State", "down"),
        ("nodes/beta/Description/Platform/OS", "windows"),
        ("nodes/beta/Description/Engine/EngineVersion", "19.03.15"),
        ("nodes/beta/Description/Engine/EngineVersion", "29.0.1"),
        ("nodes/beta/Status/Addr", "fd00::2"),
        ("services/shop_db/Spec/TaskTemplate/Runtime", "plugin"),
        (f"services/shop_db/{CONTAINER}/Mounts", [{"Type": "cluster", "Source": "disk", "Target": "/d"}]),
        ("services/shop_db/UpdateStatus", {"State": "updating"}),
        ("services/shop_db/UpdateStatus", {"State": "completed"}),
        ("secrets/db-password/Spec/Driver", {"Name": "vault"}),
        ("networks/shop_default/Driver", "ipvlan"),
        ("services/shop_db/Spec/TaskTemplate/Placement", {"Constraints": ["nod.id==1"]}),
        (
            "services/shop_db/Spec/EndpointSpec/Ports",
            [{"TargetPort": 1, "PublishedPort": 1, "PublishMode": "host", "HostIP": "10.0.0.1"}],
        ),
        (f"services/shop_db/{CONTAINER}/Hostname", "a" * 70),
        ("networks/ingress/Options", {"encrypted": ""}),
        ("networks/tools/IPAM/Config", [{"Subnet": "10.172.0.0/16"}]),
        ("networks/tools/IPAM/Config", [{"Subnet": "10.0.2.0/24"}, {"Subnet": "10.0.9.0/24"}]),
    ],
)
def test_what_stands_in_the_way_is_said_with_its_cure(where: str, value: object) -> None:
    old = altered(where, value)
    found = said(
        old,
        "blockers",
        {node: look for node, look in WELL.items() if node != BETA or where != "nodes/beta/Status/State"},
    )
    GOLDEN.check(f"obstacle: {where} = {value}", found[:1])
    assert all(" -> " in one for one in found)


@pytest.mark.parametrize(
    ("look", "case"),
    [
        (HostStepError("beta: sh: 1: shoald: not found", status=127), "not installed"),
        (
            HostStepError("beta: Connection refused", detail="Connection refused", status=255),
            "unreachable",
        ),
        (replace(WELL[BETA], version="0.0.9"), "other version"),
        (replace(WELL[BETA], cluster_id="c", daemon_pid=8), "in another cluster"),
        (replace(WELL[BETA], daemon_pid=8), "daemon is running"),
        (
            replace(WELL[BETA], missing_features={"VXLAN": "Unknown device type"}),
            "no VXLAN",
        ),
        (
            replace(WELL[BETA], engine=EngineReport(problem="none answers")),
            "no engine",
        ),
        (
            replace(WELL[BETA], engine=WELL[ALPHA].engine),
            "other engine",
        ),
        (replace(WELL[BETA], engine=replace(WELL[BETA].engine, free_bytes=1 << 20)), "disk is full"),
        (replace(WELL[BETA], port_conflicts={"2377/tcp": "nc (process 9)"}), "manager port on a worker"),
    ],
)
def test_a_host_that_is_not_ready_is_named(look: HostReport | ShoalError, case: str) -> None:
    """A worker needs no port of a manager."""
    found = said(OLD, "blockers", {**WELL, BETA: look})
    GOLDEN.check(f"host: {case}", [line.replace(VERSION, "VERSION") for line in found])


def test_what_is_the_same_of_several_hosts_is_said_once() -> None:
    failed = HostStepError("Host key verification failed.")
    found = said(OLD, "blockers", dict.fromkeys(WELL, failed))
    GOLDEN.check("same error on all hosts", found)


def test_a_managers_port_that_is_taken_stands_in_the_way() -> None:
    found = said(
        OLD,
        "blockers",
        {**WELL, ALPHA: replace(WELL[ALPHA], port_conflicts={"2377/tcp": "nc (process 9)"})},
    )
    GOLDEN.check("manager port in use", found)


def test_each_service_has_one_fate() -> None:
    plan = make_plan(OLD, WELL)
    assert [note.names for note in plan.impact] == [
        ("proxy", "shop_web"),
        ("shop_api", "shop_db"),
        ("migrate",),
        ("shop_reports",),
    ]


def test_a_container_that_is_no_task_moves_too() -> None:
    (line,) = said(
        OLD, "impact", {**WELL, BETA: replace(WELL[BETA], standalone_containers={"probe": ("tools",)})}
    )
    GOLDEN.check("standalone container", line)


def test_credentials_that_no_host_knows_are_asked_for() -> None:
    *_, last = make_plan(OLD, WELL).follow_ups
    assert (last.names, last.remediation) == (
        ("shop_reports",),
        "`shoal service update --with-registry-auth shop_reports`",
    )


@pytest.mark.parametrize(
    ("parallelism", "states", "changes"),
    [
        (1, ["running", "running"], True),
        (1, ["running", "preparing", "pending"], True),
        (1, ["running", "pending"], False),
        (2, ["running", "pending"], True),
        (2, ["pending", "pending"], False),
        (0, ["running", "pending"], False),
        (0, ["running", "starting"], True),
    ],
)
def test_an_update_is_waited_for_unless_it_waits_itself(
    parallelism: int, states: list[str], changes: bool
) -> None:
    """For tasks that fit on no node, which may never change."""
    service = {"Spec": {"UpdateConfig": {"Parallelism": parallelism}}, "UpdateStatus": {"State": "updating"}}
    tasks = [{"DesiredState": "running", "Status": {"State": state}} for state in states]
    ended = {"DesiredState": "shutdown", "Status": {"State": "shutdown"}}
    assert is_update_active(service, [*tasks, ended]) is changes
    assert not is_update_active({**service, "UpdateStatus": {"State": "completed"}}, tasks)


def test_passwords_that_no_host_knows_are_asked_for_in_one_line() -> None:
    *_, last = make_plan(OLD, {node: replace(look, services=()) for node, look in WELL.items()}).follow_ups
    assert (len(last.names), last.remediation) == (
        len(OLD.services),
        "`shoal service update --with-registry-auth SERVICE`",
    )


def test_who_has_the_engines_socket_is_restarted_afterwards() -> None:
    mounts = [{"Type": "bind", "Source": "/var/run/docker.sock", "Target": "/var/run/docker.sock"}]
    looks = {**WELL, BETA: replace(WELL[BETA], socket_containers=("portainer",))}
    service, container = said(altered(f"services/shop_db/{CONTAINER}/Mounts", mounts), "follow_ups", looks)
    assert service.endswith("`shoal service update --force shop_db`")
    GOLDEN.check("container with the Docker socket", container)


@pytest.mark.parametrize("width", [80, 160])
def test_the_page_fits_and_breaks_no_command(width: int) -> None:
    text = format_plan(make_plan(OLD, {**WELL, BETA: HostStepError("Connection refused")}), width)
    assert max(map(len, text.splitlines())) <= width
    assert all(line.count("`") % 2 == 0 for line in text.splitlines())
    GOLDEN.check(f"page title, {width} columns", text.splitlines()[0])


def test_a_move_is_refused_for_what_stands_in_its_way() -> None:
    assert not summarize_blockers(make_plan(OLD, WELL))
    looks = {**WELL, ALPHA: replace(WELL[ALPHA], version="0.0.9"), BETA: HostStepError("Connection refused")}
    GOLDEN.check("several obstacles", summarize_blockers(make_plan(OLD, looks)).replace(VERSION, "VERSION"))


def test_a_name_cannot_steer_the_terminal() -> None:
    old = altered("nodes/alpha/Spec/Labels", {"a": "\x1b[2J"})
    assert "a=\\x1b[2J" in format_plan(make_plan(old, WELL), 100)


def test_the_page_in_the_docs_is_what_is_printed() -> None:
    printed = format_plan(make_plan(OLD, WELL), 100)
    assert_golden("adoption_plan_report", printed)
    guide = (REPOSITORY / "docs" / "guides" / "migrate-from-swarm.md").read_text()
    sample = guide.split("# shoal swarm adopt plan\n")[1].split("```")[0]
    excerpts = [excerpt for excerpt in sample.split("...\n") if excerpt]
    assert excerpts
    assert [excerpt for excerpt in excerpts if excerpt not in printed] == []


def test_plan_lists_the_fields_that_are_dropped() -> None:
    name = OLD.services[0]["Spec"]["Name"]
    old = altered(f"services/{name}/Spec/TaskTemplate/Resources", {"MemorySwappiness": 5, "HugePages": 2})
    text = str(make_plan(old, WELL))
    assert "TaskTemplate.Resources.HugePages" in text
    assert "Resources.MemorySwappiness" not in text


def test_running_service_that_no_node_would_accept_again_is_a_blocker() -> None:
    old = altered("services/shop_api/Spec/TaskTemplate/LogDriver", {"Name": "loki"})
    for node in old.nodes:
        node["Description"]["Engine"]["Plugins"] = [{"Type": "Log", "Name": "json-file"}]
    (blocker,) = said(old, "blockers")
    assert "shop_api" in blocker
    assert "missing plugin" in blocker
    assert said(replace(old, tasks=()), "blockers") == []
    old.nodes[0]["Description"]["Engine"]["Plugins"].append({"Type": "Log", "Name": "loki:latest"})
    assert said(old, "blockers") == []


@pytest.mark.parametrize(
    ("version", "addresses", "problem"),
    [
        ("28.5.2", ("192.168.1.64/24", "192.168.1.65/24"), ""),
        ("26.1.5", ("192.168.1.64/24", "192.168.1.65/24"), "26.1.5"),
        ("28.5.2", ("192.168.1.64/24", "192.168.1.64/24"), "several"),
        ("28.5.2", ("192.168.1.64/24", "172.19.0.2/16"), "outside"),
    ],
)
def test_running_tasks_on_a_macvlan_network(version: str, addresses: tuple[str, str], problem: str) -> None:
    config = {
        "Name": "conf",
        "ConfigOnly": True,
        "Options": {},
        "IPAM": {"Config": [{"Subnet": "192.168.1.0/24"}]},
    }
    lan = {"Name": "lan", "Id": "lan0", "Driver": "macvlan", "IPAM": {}, "ConfigFrom": {"Network": "conf"}}
    running = [task for task in OLD.tasks if task["Status"]["State"] == "running" and task.get("ServiceID")][
        :2
    ]
    tasks = [{**task, "NetworksAttachments": [{"Network": {"ID": "lan0"}}]} for task in running]
    found = {task["ID"]: {"lan0": address} for task, address in zip(tasks, addresses, strict=True)}
    looks = {
        node: replace(look, engine=replace(look.engine, version=version, lan_addresses=found))
        for node, look in WELL.items()
    }
    old = replace(OLD, tasks=tasks, networks=[*OLD.networks, with_config(lan, [config])])
    blockers = make_plan(old, looks).blockers
    assert {problem in blocker.text for blocker in blockers} == ({True} if problem else set())
    without_config = make_plan(replace(OLD, networks=[*OLD.networks, with_config(lan, [])]), WELL).blockers
    assert ["conf" in blocker.text for blocker in without_config] == [True]
