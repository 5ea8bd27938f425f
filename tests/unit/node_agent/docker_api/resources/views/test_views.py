"""What clients see: Docker's JSON, nothing secret, jobs as Docker counts them."""

import json

import msgspec
import pytest
from msgspec.structs import replace

from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.resources.views import task_views, views
from shoal_common.api.access.root_ca import RootCA
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.network.endpoint import NetworkAttachment
from shoal_common.api.objects import (
    Endpoint,
    Network,
    Node,
    NodeStatus,
    RaftMember,
    Secret,
    Service,
    Task,
    UpdateStatus,
    VirtualIP,
)
from shoal_common.api.operations.membership import ManagerView
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    DNSConfig,
    NodeSpec,
    ReplicatedJobMode,
    ReplicatedMode,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import NodeState, Role, TaskState, UpdateState
from shoal_common.text.timestamps import format_rfc3339
from testkit.snapshots import new_cluster
from worker.engines.docker.versions import ApiVersion

NEW = ApiVersion(1, 51)


def holding(*objects: object) -> Snapshot:
    snapshot = EMPTY_SNAPSHOT
    for number, one in enumerate(objects, start=1):
        snapshot, refusal = apply_change_set(
            snapshot, number, ChangeSet(at=1_700_000_000 * SECOND, changes=(Put(object=one),))
        )  # type: ignore[arg-type]
        assert refusal is None, refusal
    return snapshot


def service(mode: ServiceMode) -> Service:
    return Service(
        id="s1",
        spec=ServiceSpec(
            name="web", mode=mode, task_template=TaskSpec(container_spec=ContainerSpec(image="nginx"))
        ),
    )


def task(number: int, state: TaskState, desired: TaskState = TaskState.RUNNING) -> Task:
    return Task(
        id=f"t{number}",
        service_id="s1",
        template_version=2,
        slot=number,
        node_id="n1",
        desired_state=desired,
        status=TaskStatus(state=state),
    )


READY = Node(id="n1", status=NodeStatus(state=NodeState.READY))


@pytest.mark.parametrize(
    ("ns", "shown"),
    [
        (0, "0001-01-01T00:00:00Z"),
        (1_700_000_000_000_000_000, "2023-11-14T22:13:20Z"),
        (1_700_000_000_120_000_000, "2023-11-14T22:13:20.12Z"),
        (1_700_000_000_000_000_001, "2023-11-14T22:13:20.000000001Z"),
    ],
)
def test_times_read_as_go_prints_them(ns: int, shown: str) -> None:
    assert format_rfc3339(ns) == shown


def test_a_service_shows_its_mode_and_counts_only_tasks_that_really_run() -> None:
    mode = ServiceMode(replicated=ReplicatedMode(replicas=3))
    snapshot = holding(READY, service(mode), task(1, TaskState.RUNNING), task(2, TaskState.STARTING))
    shown = views.service_to_json(snapshot.services["s1"], snapshot, version=NEW, status=True)
    assert shown["Spec"]["Mode"] == {"Replicated": {"Replicas": 3}}
    assert shown["ServiceStatus"] == {"RunningTasks": 1, "DesiredTasks": 3, "CompletedTasks": 0}
    assert "ServiceStatus" not in views.service_to_json(
        snapshot.services["s1"], snapshot, version=ApiVersion(1, 40), status=True
    )


def test_a_task_that_says_it_runs_on_a_node_that_is_down_is_not_counted() -> None:
    down = Node(id="n1", status=NodeStatus(state=NodeState.DOWN))
    snapshot = holding(
        down, service(ServiceMode(replicated=ReplicatedMode(replicas=1))), task(1, TaskState.RUNNING)
    )
    assert views.service_status_to_json(snapshot.services["s1"], snapshot)["RunningTasks"] == 0


def test_a_task_that_is_about_to_stop_still_runs() -> None:
    """Health checks of others would call a service failing during each update."""
    snapshot = holding(
        READY,
        service(ServiceMode(replicated=ReplicatedMode(replicas=1))),
        task(1, TaskState.RUNNING, TaskState.SHUTDOWN),
    )
    assert views.service_status_to_json(snapshot.services["s1"], snapshot)["RunningTasks"] == 1


def test_a_job_is_counted_as_docker_does() -> None:
    mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=2, total_completions=3))
    done = [task(number, TaskState.COMPLETE, TaskState.COMPLETE) for number in (1, 2, 3)]
    for count in range(4):
        snapshot = holding(READY, service(mode), *done[:count])
        assert views.service_status_to_json(snapshot.services["s1"], snapshot) == {
            "RunningTasks": 0,
            "DesiredTasks": 2,
            "CompletedTasks": count,
        }


def test_the_slots_of_jobs_count_from_zero() -> None:
    mode = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=2, total_completions=2))
    snapshot = holding(READY, service(mode), task(1, TaskState.RUNNING), task(2, TaskState.RUNNING))
    shown = [task_views.task_to_json(snapshot.tasks[task_id], snapshot) for task_id in ("t1", "t2")]
    assert [one.get("Slot") for one in shown] == [None, 1]
    assert [one["JobIteration"] for one in shown] == [{"Index": 0}, {"Index": 0}]


def test_task_without_a_container_has_no_container_status_until_it_ends() -> None:
    snapshot = holding(READY, service(ServiceMode(replicated=ReplicatedMode(replicas=2))))
    shown = {
        state: task_views.task_to_json(task(1, state), snapshot)["Status"].get("ContainerStatus")
        for state in TaskState
    }
    assert [state for state, status in shown.items() if status is None] == [
        state for state in TaskState if not state.is_terminal
    ]
    assert shown[TaskState.REJECTED] == {"ContainerID": "", "PID": 0, "ExitCode": 0}


def test_a_task_says_whether_it_has_traffic_and_what_it_was_made_from() -> None:
    snapshot = holding(READY, service(ServiceMode(replicated=ReplicatedMode(replicas=2))))
    silent = replace(task(1, TaskState.RUNNING), status=TaskStatus(state=TaskState.RUNNING, ready=False))
    shown = [
        task_views.task_to_json(one, snapshot)["Shoal"]
        for one in (silent, task(1, TaskState.STARTING), task(1, TaskState.RUNNING))
    ]
    assert shown == [{"Ready": ready, "SpecVersion": 2} for ready in (False, False, True)]


def test_a_task_in_brief_says_the_same_where_it_is_and_how_it_does() -> None:
    failed = TaskStatus(
        state=TaskState.FAILED,
        timestamp=5,
        err="disk full",
        container=ContainerStatus(container_id="c1", exit_code=3),
    )
    for mode in (
        ServiceMode(replicated=ReplicatedMode(replicas=2)),
        ServiceMode(replicated_job=ReplicatedJobMode()),
    ):
        snapshot = holding(READY, service(mode))
        for one in (
            task(1, TaskState.RUNNING),
            task(2, TaskState.NEW),
            replace(task(2, TaskState.FAILED), status=failed),
        ):
            whole, brief = (
                task_views.task_to_json(one, snapshot),
                task_views.task_to_brief_json(one, snapshot),
            )
            status = brief.pop("Status")
            assert brief == {name: whole[name] for name in brief}
            assert set(whole) - set(brief) == {
                "Volumes",
                "Status",
                "Version",
                "CreatedAt",
                "UpdatedAt",
                "Labels",
                "Spec",
            }
            assert [status.get(name) for name in ("State", "Timestamp", "Err")] == [
                whole["Status"].get(name) for name in ("State", "Timestamp", "Err")
            ]
            assert status.get("ContainerStatus") == (
                {"ExitCode": 3} if one.state is TaskState.FAILED else None
            )


def test_a_service_says_which_tasks_are_new_while_it_is_updated() -> None:
    old = service(ServiceMode())
    new = replace(
        old, spec=replace(old.spec, task_template=TaskSpec(container_spec=ContainerSpec(image="nginx:2")))
    )
    snapshot = holding(old, replace(task(1, TaskState.RUNNING), template_version=1))
    for state, versions in (
        (UpdateState.UPDATING, (3,)),
        (UpdateState.PAUSED, (3,)),
        (UpdateState.COMPLETED, None),
    ):
        change = Put(
            object=replace(new, update_status=UpdateStatus(state=state)), base=snapshot.services["s1"].version
        )
        updated, refusal = apply_change_set(snapshot, 3, ChangeSet(at=1, changes=(change,)))
        assert refusal is None
        assert (
            views.service_to_json(updated.services["s1"], updated, version=NEW)
            .get("Shoal", {})
            .get("SpecVersions")
            == versions
        )


def test_a_service_without_an_address_shows_none() -> None:
    """Prometheus parses each, and one that is empty ends its discovery of all services."""
    owner = replace(service(ServiceMode()), endpoint=Endpoint(virtual_ips=(VirtualIP(network_id="net1"),)))
    assert "VirtualIPs" not in views.service_to_json(owner, holding(owner), version=NEW)["Endpoint"]
    addressed = replace(
        owner, endpoint=Endpoint(virtual_ips=(VirtualIP(network_id="net1", addr="10.0.1.2/24"),))
    )
    assert views.service_to_json(addressed, holding(owner), version=NEW)["Endpoint"]["VirtualIPs"] == [
        {"NetworkID": "net1", "Addr": "10.0.1.2/24"}
    ]


def test_a_network_shows_containers_of_other_nodes_by_what_the_managers_call_them() -> None:
    attached = (
        NetworkAttachment(id="g1", node_id="n1", name="here", address="10.0.1.9"),
        NetworkAttachment(id="g2", node_id="n2", name="there", address="10.0.1.8"),
    )
    row = Network(id="net1", subnet="10.0.1.0/24", gateway="10.0.1.1", attachments=attached)
    there = views.remote_containers_to_json(row, "n1")
    assert {key: (one["Name"], one["IPv4Address"]) for key, one in there.items()} == {
        "g2": ("there", "10.0.1.8/24")
    }
    assert views.network_to_json(row, holding(), version=NEW, containers=there)["Containers"] == there
    assert views.network_to_json(row, holding(), version=NEW)["Containers"] is None


def test_a_network_has_no_member_newer_than_its_client() -> None:
    row = Network(id="net1", subnet="10.0.1.0/24", gateway="10.0.1.1")
    assert views.network_to_json(row, holding(), version=ApiVersion(1, 48))["EnableIPv4"] is True
    assert "EnableIPv4" not in views.network_to_json(row, holding(), version=ApiVersion(1, 47))


def test_a_manager_that_nobody_reaches_is_shown_so() -> None:
    row = Node(id="m1", spec=NodeSpec(role=Role.MANAGER), member=RaftMember(addr="10.0.0.1:2377"))
    assert views.node_to_json(row, {})["ManagerStatus"] == {
        "Reachability": "unreachable",
        "Addr": "10.0.0.1:2377",
    }
    seen = {"m1": ManagerView(addr="10.0.0.1:2377", leader=True)}
    assert views.node_to_json(row, seen)["ManagerStatus"] == {
        "Leader": True,
        "Reachability": "reachable",
        "Addr": "10.0.0.1:2377",
    }


def test_how_far_a_manager_is_behind_is_said_where_it_is_known() -> None:
    row = Node(id="m2", spec=NodeSpec(role=Role.MANAGER), member=RaftMember(addr="10.0.0.2:2377"))
    assert "Shoal" not in views.node_to_json(row, {"m2": ManagerView(addr="10.0.0.2:2377")})
    assert views.node_to_json(row, {"m2": ManagerView(addr="10.0.0.2:2377", behind=0)})["Shoal"] == {
        "EntriesBehind": 0
    }


def test_a_network_says_how_full_it_is_and_who_joined() -> None:
    joined = NetworkAttachment(id="g", name="debug", node_id="n", address="10.0.1.9")
    row = Network(id="a", subnet="10.0.1.0/29", gateway="10.0.1.1", attachments=(joined,))
    shown = views.network_to_json(row, holding(row), version=NEW)["Shoal"]
    assert shown == {"Addresses": {"InUse": 0, "Usable": 5}, "Containers": ["debug"]}
    assert "Shoal" not in views.network_to_json(
        replace(row, subnet="", attachments=()), holding(row), version=NEW
    )


def test_no_view_shows_what_is_secret() -> None:
    secret = Secret(id="x", spec=SecretSpec(name="pw", data=b"hunter2"))
    cluster = new_cluster(root_ca=RootCA(cert="CERT", key=b"PRIVATE KEY"))
    shown = json.dumps([views.secret_to_json(secret), views.cluster_to_json(cluster, tls_info={})])
    assert "Data" not in views.secret_to_json(secret)["Spec"]
    assert "hunter2" not in shown
    assert "PRIVATE KEY" not in shown


def test_what_is_shown_posts_back_as_the_same_spec() -> None:
    row = service(ServiceMode(replicated=ReplicatedMode(replicas=1)))
    shown = views.service_spec_to_json(row.spec)
    assert msgspec.convert(shown, ServiceSpec).task_template.container_spec is not None


def test_a_name_server_that_is_no_address_is_kept_from_clients_that_parse_it() -> None:
    """Stored by an earlier version; one such service would hide all others from `docker service ls`."""
    container = ContainerSpec(
        image="app", dns_config=DNSConfig(nameservers=("dns.example", "10.0.0.1"), search=("example",))
    )
    row = Service(id="s1", spec=ServiceSpec(name="web", task_template=TaskSpec(container_spec=container)))
    snapshot = holding(READY, row, task(1, TaskState.RUNNING))
    shown = (
        views.service_to_json(snapshot.services["s1"], snapshot, version=NEW)["Spec"]["TaskTemplate"],
        task_views.task_to_json(snapshot.tasks["t1"], snapshot)["Spec"],
    )
    for template in shown:
        assert json.loads(json.dumps(template["ContainerSpec"]["DNSConfig"])) == {
            "Nameservers": ["10.0.0.1"],
            "Search": ["example"],
        }


def test_a_node_that_restarts_is_not_shown_as_ready_before_it_is() -> None:
    """Operators who upgrade one host after the other wait for that word."""
    away = Node(id="n1", status=NodeStatus(state=NodeState.READY, restart_window=30 * SECOND))
    assert views.node_to_json(away, {})["Status"] == {
        "State": "disconnected",
        "Addr": "",
        "Message": "daemon is restarting (grace period: 30 s)",
    }
    assert (
        views.node_to_json(replace(away, status=NodeStatus(state=NodeState.READY)), {})["Status"]["State"]
        == "ready"
    )
