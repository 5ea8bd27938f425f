"""What `/metrics` counts."""

from prometheus_client import CollectorRegistry, generate_latest

from manager.raft.core.configuration import MemberId
from manager.raft.status import RaftStatus
from manager.store.snapshot import EMPTY_SNAPSHOT
from node_agent.listeners.metrics import SwarmCollector
from node_agent.listeners.node_metrics import HttpIngressCollector
from shoal_common.api.changes import Put
from shoal_common.api.objects import Node, NodeStatus, Service
from shoal_common.api.services.schedules import JobRun, JobRuns, RunState
from shoal_common.api.specs import SECOND, ServiceSpec
from shoal_common.api.states import NodeState
from testkit.snapshots import apply_changes
from worker.data_plane.web.metrics import parse_counters, summarize_counters


def test_metrics_count_nodes_by_state_and_a_worker_has_none_of_the_swarms() -> None:
    snapshot = apply_changes(
        EMPTY_SNAPSHOT, Put(object=Node(id="n", status=NodeStatus(state=NodeState.READY)))
    )
    registry = CollectorRegistry()
    registry.register(SwarmCollector(lambda: snapshot, lambda: None))
    text = generate_latest(registry).decode()
    assert 'shoal_nodes{state="ready"} 1.0' in text
    assert "shoal_manager 1.0" in text
    worker = CollectorRegistry()
    worker.register(SwarmCollector(lambda: None, lambda: None))
    assert generate_latest(worker).decode().count("\nshoal_") == 1


def test_jobs_say_when_a_run_last_completed_and_whether_the_last_one_failed() -> None:
    good = JobRun(state=RunState.COMPLETE, iteration=1, ended=50 * SECOND)
    bad = JobRun(state=RunState.FAILED, iteration=2, ended=60 * SECOND)
    runs = {"good": (good,), "bad": (bad, good), "new": ()}
    puts = (
        Put(object=Service(id=name, spec=ServiceSpec(name=name), runs=JobRuns(recent=recent)))
        for name, recent in runs.items()
    )
    snapshot = apply_changes(EMPTY_SNAPSHOT, *puts, at=7 * SECOND)
    registry = CollectorRegistry()
    registry.register(SwarmCollector(lambda: snapshot, lambda: None))
    text = generate_latest(registry).decode()
    for name, completed, failed in (("good", 50.0, 0.0), ("bad", 50.0, 1.0), ("new", 7.0, 0.0)):
        assert f'shoal_job_last_success_timestamp_seconds{{service="{name}"}} {completed}' in text
        assert f'shoal_job_last_run_failed{{service="{name}"}} {failed}' in text


def test_the_end_of_the_log_is_told_from_what_is_committed() -> None:
    """A manager that is forced to continue alone does so from the end."""
    raft = RaftStatus(
        id=MemberId("n"), term=2, role="follower", leader=None, commit=50, applied=50, last_index=51, last_term=2, snapshot_index=0,
        is_member=True, waiting=0, stalls=0, storage_problem=None, members=(),
    )  # fmt: skip
    registry = CollectorRegistry()
    registry.register(SwarmCollector(lambda: EMPTY_SNAPSHOT, lambda: raft))
    text = generate_latest(registry).decode()
    assert "shoal_raft_last_index 51.0" in text
    assert "shoal_raft_commit_index 50.0" in text


def test_requests_to_host_names_are_counted_by_service_class_and_latency() -> None:
    counted = parse_counters("""# table: responses, type: integer, size:1048576, used:4
0x55621b5fa508: key=30001 use=0 exp=0 gpc0=3 http_req_cnt=12 gpc1=0
0x55621b5fa608: key=1130001 use=0 exp=0 gpc0=0 http_req_cnt=2 gpc1=0
0x55621b5fa708: key=4230001 use=0 exp=0 gpc0=0 http_req_cnt=5 gpc1=0
0x55621b5fa808: key=11530001 use=0 exp=0 gpc0=0 http_req_cnt=1 gpc1=0

Pid: 7
""")
    registry = CollectorRegistry()
    registry.register(HttpIngressCollector({"app": summarize_counters(counted.counts)}))
    text = generate_latest(registry).decode()
    for line in (
        'shoal_web_requests_total{service="app"} 12.0',
        'shoal_web_answers_total{code="2xx",service="app"} 7.0',
        'shoal_web_answers_total{code="4xx",service="app"} 3.0',
        'shoal_web_answer_seconds_bucket{le="0.01",service="app"} 5.0',
        'shoal_web_answer_seconds_bucket{le="0.1",service="app"} 10.0',
        'shoal_web_answer_seconds_bucket{le="+Inf",service="app"} 11.0',
        'shoal_web_answer_seconds_count{service="app"} 11.0',
    ):
        assert line in text, text
