"""The new cluster begins with what the old swarm had, and has nothing to do: no task is made, ended or
moved.
"""

import json
from ipaddress import IPv4Network
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from manager.allocator.plan import plan as allocate
from manager.ca.authority import create_root_ca
from manager.ca.bootstrap import BootstrapConfig
from manager.orchestrator.plan import plan as orchestrate
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from manager.store.snapshot import Snapshot
from node_agent.host_tools.adoption.hosts import Host
from node_agent.host_tools.adoption.initial_state import (
    ImportedState,
    build_imported_state,
    convert_cluster_spec,
)
from node_agent.host_tools.adoption.migration import build_bootstrap_config
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.cluster_spec import RaftSettings
from shoal_common.api.objects import Task
from shoal_common.api.states import NodeState, Role, TaskState, UpdateState
from shoal_common.rpc.identity import generate_private_key
from testkit.snapshots import apply_changes

RECORDED = json.loads((Path(__file__).parent / "docker-20.10.json").read_bytes())
DATA = {secret["ID"]: b"s3cret" for secret in RECORDED["old"]["secrets"]}

ROOT = create_root_ca(generate_private_key(), cluster_id="cluster1", now=1.7e9, serial=1)


def recorded() -> dict[str, Any]:
    found: dict[str, Any] = json.loads(json.dumps(RECORDED["old"]))
    return found


def begun(raw: dict[str, Any] | None = None, data: dict[str, bytes] = DATA) -> ImportedState:
    old = replace(msgspec.convert(recorded() if raw is None else raw, OldSwarm), secrets_data=data)
    founding = BootstrapConfig(
        cluster_id=old.swarm["ID"],
        node_id=old.info["Swarm"]["NodeID"],
        ingress_id=next(network["Id"] for network in old.networks if network.get("Ingress")),
        root=ROOT,
        worker_secret="a" * 25,
        manager_secret="b" * 25,
        addr="192.0.2.1:2377",
        data_path_addr="192.0.2.1",
        spec=convert_cluster_spec(old.swarm),
    )
    return build_imported_state(old, founding)


def running(snapshot: Snapshot) -> dict[str, Task]:
    return {task.id: task for task in snapshot.tasks.values() if task.state is TaskState.RUNNING}


def with_nodes(snapshot: Snapshot) -> Snapshot:
    """Every node has come, and the allocator has given what lacked."""
    come = [
        Put(object=replace(node, status=replace(node.status, state=NodeState.READY)), base=node.version)
        for node in snapshot.nodes.values()
    ]
    snapshot = apply_changes(snapshot, *come)
    return apply_changes(snapshot, *allocate(snapshot).changes)


def test_the_new_ingress_network_keeps_off_the_networks_of_all_hosts() -> None:
    """It was 10.0.0.0/20, even if the hosts were on that network."""
    old = replace(msgspec.convert(recorded(), OldSwarm), secrets_data=DATA)
    here = Host(node_id=old.info["Swarm"]["NodeID"], name="a", address="192.0.2.1", is_local=True)
    snapshot = with_nodes(
        build_imported_state(
            old, build_bootstrap_config(old, here, ROOT, ("10.0.2.0/24", "172.17.0.0/16"))
        ).snapshot
    )
    (ingress,) = (network.subnet for network in snapshot.networks.values() if network.spec.ingress)
    assert not IPv4Network(ingress).overlaps(IPv4Network("10.0.2.0/24"))


def test_everything_has_its_old_id_and_nothing_is_refused() -> None:
    made, old = begun(), recorded()
    assert made.rejections == []
    snapshot = made.snapshot
    assert set(snapshot.nodes) == {node["ID"] for node in old["nodes"]}
    assert set(snapshot.services) == {service["ID"] for service in old["services"]}
    assert set(snapshot.secrets) == set(DATA)
    assert {
        network.spec.name: network.subnet
        for network in snapshot.networks.values()
        if not network.spec.ingress
    } == {
        network["Name"]: network["IPAM"]["Config"][0]["Subnet"]
        for network in old["networks"]
        if network["Driver"] == "overlay" and not network["Ingress"]
    }
    assert running(snapshot).keys() == {
        task["ID"] for task in old["tasks"] if task["Status"]["State"] == "running"
    }


def left_to_do(snapshot: Snapshot) -> list[object]:
    """What the orchestrator would change."""
    ids = (f"fresh{number}" for number in count())
    moment = ClockReading(wall=snapshot.version, monotonic=1.0)
    wanted = orchestrate(
        snapshot, timestamp=moment, volatile=VolatileState(leader_since=0.0), generate_id=lambda: next(ids)
    )
    changes = [change for change in wanted.changes if isinstance(change, TaskChange | Put)]
    judged = [getattr(change, "object", None) for change in changes]
    if judged := {item.id: item for item in judged if getattr(item, "verdict", None)}:
        # A service whose failure is recorded gets its other changes in the next pass.
        return left_to_do(replace(snapshot, services=snapshot.services.update(judged)))
    return changes


def test_nothing_is_left_to_do() -> None:
    assert left_to_do(with_nodes(begun().snapshot)) == []


def test_an_update_that_waits_for_a_node_goes_on_waiting() -> None:
    raw = recorded()
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "shop_web")
    service["UpdateStatus"] = {"State": "updating", "StartedAt": "2026-01-01T00:00:00Z"}
    status = begun(raw).snapshot.services[service["ID"]].update_status
    assert status is not None
    assert status.state is UpdateState.UPDATING


@pytest.mark.parametrize("state", ["paused", "rollback_paused"])
def test_an_update_that_was_paused_stays_so(state: str) -> None:
    """One of two tasks is of the template before."""
    raw = recorded()
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "shop_web")
    service["PreviousSpec"] = json.loads(json.dumps(service["Spec"]))
    service["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "earlier"
    service["UpdateStatus"] = {"State": state, "StartedAt": "2026-01-01T00:00:00Z", "Message": "by a failure"}
    before = next(task for task in raw["tasks"] if task["ServiceID"] == service["ID"])
    before["Spec"] = service["PreviousSpec"]["TaskTemplate"]
    snapshot = with_nodes(begun(raw).snapshot)
    assert snapshot.tasks[before["ID"]].template_version < snapshot.services[service["ID"]].template_version
    assert left_to_do(snapshot) == []
    status = snapshot.services[service["ID"]].update_status
    assert status is not None
    assert (status.state, status.message) == (UpdateState(state), "by a failure")


def test_a_job_that_was_done_on_a_node_that_was_drained_since_is_not_done_again() -> None:
    raw = recorded()
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "migrate")
    (task,) = (one for one in raw["tasks"] if one["ServiceID"] == service["ID"])
    task["DesiredState"] = "shutdown"
    assert left_to_do(with_nodes(begun(raw).snapshot)) == []


def test_what_failed_as_often_as_it_may_is_not_started_again() -> None:
    raw = recorded()
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "shop_db")
    service["Spec"]["TaskTemplate"]["RestartPolicy"] = {"Condition": "any", "MaxAttempts": 2}
    (task,) = (one for one in raw["tasks"] if one["ServiceID"] == service["ID"])
    task["Status"]["State"], task["DesiredState"] = "failed", "shutdown"
    assert left_to_do(with_nodes(begun(raw).snapshot)) == []
    waits = {**task, "ID": "waits", "Status": {"State": "pending"}, "DesiredState": "running", "NodeID": ""}
    raw["tasks"].append(waits)  # the old swarm would go on trying
    assert left_to_do(with_nodes(begun(raw).snapshot)) != []


def test_addresses_stay_and_the_node_link_keeps_off_the_old_swarms_devices() -> None:
    old, snapshot = recorded(), with_nodes(begun().snapshot)
    ingress = next(network["Id"] for network in old["networks"] if network.get("Ingress"))
    for service in old["services"]:
        vips = {
            one["NetworkID"]: one["Addr"]
            for one in service["Endpoint"].get("VirtualIPs") or ()
            if one["NetworkID"] != ingress
        }
        endpoint = snapshot.services[service["ID"]].endpoint
        assert {one.network_id: one.addr for one in (endpoint.virtual_ips if endpoint else ())} == vips
    used = {
        int(number)
        for one in old["networks"]
        for number in (one["Options"] or {})
        .get("com.docker.network.driver.overlay.vxlanid_list", "0")
        .split(",")
    }
    assert not used & {network.vni for network in snapshot.networks.values()}


def test_what_a_service_was_before_can_be_gone_back_to() -> None:
    raw = recorded()
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "shop_web")
    service["PreviousSpec"] = json.loads(json.dumps(service["Spec"]))
    service["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Image"] = "earlier"
    kept = begun(raw).snapshot.services[service["ID"]]
    assert kept.previous_spec is not None
    assert kept.previous_spec.task_template.container_spec is not None
    assert kept.previous_spec.task_template.container_spec.image == "earlier"
    service["PreviousSpec"]["TaskTemplate"]["Networks"] = [{"Target": "gone"}]
    without = begun(raw)
    assert without.rejections == []
    assert without.snapshot.services[service["ID"]].previous_spec is None


def test_what_shoal_cannot_take_is_named() -> None:
    raw = recorded()
    raw["networks"].append(
        {
            "Name": "lan",
            "Id": "lan0",
            "Driver": "ipvlan",
            "Scope": "swarm",
            "IPAM": {"Config": [{"Subnet": "192.0.2.0/24"}]},
        }
    )
    [rejection] = begun(raw).rejections
    assert (rejection.kind, rejection.name) == ("network", "lan")
    assert "ipvlan" in str(rejection.error)


@pytest.mark.parametrize("state", ["preparing", "pending", "assigned"])
def test_a_task_that_did_not_run_yet_is_made_anew(state: str) -> None:
    raw = recorded()
    raw["tasks"][0]["Status"]["State"] = state
    assert raw["tasks"][0]["ID"] not in begun(raw).snapshot.tasks


def test_settings_of_the_log_stay_but_for_its_ticks() -> None:
    swarm = recorded()["swarm"]
    swarm["Spec"]["Raft"] |= {"SnapshotInterval": 500, "ElectionTick": 10}
    assert convert_cluster_spec(swarm).raft == RaftSettings(snapshot_interval=500)


def test_managers_stay_managers() -> None:
    snapshot = begun().snapshot
    assert {node.id: node.spec.role for node in snapshot.nodes.values()} == {
        node["ID"]: Role(node["Spec"]["Role"]) for node in recorded()["nodes"]
    }


def test_a_service_on_the_hosts_own_network_stays_there() -> None:
    """Docker shows that network by an id of the swarm's."""
    raw = recorded()
    raw["networks"].append(
        {"Name": "host", "Id": "host0", "Driver": "host", "Scope": "swarm", "IPAM": {"Config": []}}
    )
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "proxy")
    service["Spec"]["TaskTemplate"]["Networks"] = [{"Target": "host0"}]
    made = begun(raw)
    assert made.rejections == []
    assert "host0" not in made.snapshot.networks
    assert [one.target for one in made.snapshot.services[service["ID"]].spec.task_template.networks] == [
        "host"
    ]


def test_a_secret_whose_template_docker_cannot_render_stays_behind_unless_a_service_names_it() -> None:
    raw = recorded()
    (secret,) = raw["secrets"]
    raw["secrets"].append({**secret, "ID": "torn", "Spec": {"Name": "torn"}})
    made = begun(raw)
    assert (made.rejections, set(made.snapshot.secrets)) == ([], set(DATA))
    assert any(
        rejection.error.code == "reference_not_found" for rejection in begun(recorded(), {}).rejections
    )


def test_swap_settings_become_options_without_a_restart() -> None:
    raw = recorded()
    service = next(one for one in raw["services"] if one["Spec"]["Name"] == "shop_web")
    resources = {"Limits": {"MemoryBytes": 64 << 20}, "SwapBytes": 16 << 20, "MemorySwappiness": 0}
    service["Spec"]["TaskTemplate"]["Resources"] = resources
    snapshot = with_nodes(begun(raw).snapshot)
    run = snapshot.services[service["ID"]].extensions.run
    assert (run.memory_swap, run.memory_swappiness) == (16 << 20, 0)
    assert left_to_do(snapshot) == []
