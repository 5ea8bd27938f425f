"""Prometheus collectors of every node, evaluated at scrape time.

`metrics_endpoint` imports this module on the first scrape.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from node_agent.host.replica_meter import Replica, ReplicaUsage
from shoal_common.api.operations.membership import LocalState
from shoal_common.api.specs import SECOND
from shoal_common.rpc.call_stats import CallStats
from worker.data_plane.web.metrics import SiteMetrics


class RoleCollector(Collector):
    def __init__(self, *, is_manager: bool) -> None:
        self._is_manager = is_manager

    def collect(self) -> Iterator[GaugeMetricFamily]:
        yield GaugeMetricFamily("shoal_manager", "Whether this node is a manager.", value=self._is_manager)


class NodeCollector(Collector):
    """Metrics that every node exports, whether or not it is in a swarm."""

    def __init__(
        self, version: str, state: Callable[[], LocalState], live_tasks: Callable[[], int], session_addr: str
    ) -> None:
        """`session_addr` is the address of the manager that has this node's session, or "" if none has."""
        self._session_addr = session_addr
        self._version = version
        self._state = state
        self._live_tasks = live_tasks

    def collect(self) -> Iterator[GaugeMetricFamily]:
        build = GaugeMetricFamily(
            "shoal_build", "Build information. Always 1, labeled by version.", labels=["version"]
        )
        build.add_metric([self._version], 1)
        yield build
        state = GaugeMetricFamily(
            "shoal_node_state",
            "Local node state: 1 for the current state, 0 for the others.",
            labels=["state"],
        )
        for local_state in LocalState:
            state.add_metric([local_state.value], local_state is self._state())
        yield state
        yield GaugeMetricFamily(
            "shoal_node_live_tasks",
            "Number of tasks on this node in a non-terminal state.",
            value=self._live_tasks(),
        )
        session = GaugeMetricFamily(
            "shoal_node_session", "1 for the manager that this node has a session with.", labels=["manager"]
        )
        if self._session_addr:
            session.add_metric([self._session_addr], 1)
        yield session


class ReplicaUsageCollector(Collector):
    """CPU and memory usage of the replicas on this node."""

    def __init__(self, usage: Mapping[Replica, ReplicaUsage]) -> None:
        self._usage = usage

    def collect(self) -> Iterator[Metric]:
        cpu = CounterMetricFamily(
            "shoal_replica_cpu_seconds_total",
            "Total CPU time of the replica's tasks on this node.",
            labels=["service", "slot"],
        )
        memory = GaugeMetricFamily(
            "shoal_replica_memory_bytes",
            "Memory that the replica's tasks use on this node, without the inactive page cache.",
            labels=["service", "slot"],
        )
        limit = GaugeMetricFamily(
            "shoal_replica_memory_limit_bytes",
            "Memory limit of the replica's tasks on this node. Absent if they have none.",
            labels=["service", "slot"],
        )
        for replica, usage in self._usage.items():
            cpu.add_metric(replica, usage.cpu_time / SECOND)
            memory.add_metric(replica, usage.memory)
            if usage.memory_limit:
                limit.add_metric(replica, usage.memory_limit)
        yield from (cpu, memory, limit)


class HttpIngressCollector(Collector):
    """Metrics for HTTP ingress requests served by this node."""

    def __init__(self, metrics: Mapping[str, SiteMetrics]) -> None:
        """`metrics` is keyed by service."""
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        if not self._metrics:
            return
        requests = CounterMetricFamily(
            "shoal_web_requests_total",
            "Total HTTP ingress requests handled by this node.",
            labels=["service"],
        )
        responses = CounterMetricFamily(
            "shoal_web_answers_total",
            "Total HTTP ingress responses by status class, including the proxy's own.",
            labels=["service", "code"],
        )
        abandoned = CounterMetricFamily(
            "shoal_web_abandoned_total",
            "Total HTTP ingress requests whose clients gave up after waiting more than a second for a task.",
            labels=["service"],
        )
        latency = HistogramMetricFamily(
            "shoal_web_answer_seconds",
            "Time to the first byte of a task's response, in seconds.",
            labels=["service"],
        )
        for service, service_metrics in self._metrics.items():
            requests.add_metric([service], service_metrics.requests)
            abandoned.add_metric([service], service_metrics.abandoned)
            for code, count in service_metrics.responses.items():
                responses.add_metric([service, code], count)
            buckets = [(str(seconds), count) for seconds, count in service_metrics.latency_buckets.items()]
            # Prometheus requires a final +Inf bucket with the total count.
            total = sum(service_metrics.responses.values())
            latency.add_metric([service], buckets=[*buckets, ("+Inf", total)], sum_value=None)
            # HAProxy cannot add up latencies, and the library omits the count if there is no sum.
            latency.add_sample(f"{latency.name}_count", {"service": service}, total)
        yield from (requests, responses, abandoned, latency)


class RelayCollector(Collector):
    """Metrics for traffic that this node relays between nodes without direct connectivity."""

    def __init__(self, relayed_bytes: Mapping[tuple[str, str], int]) -> None:
        """`relayed_bytes` is keyed by pair of node names."""
        self._relayed_bytes = relayed_bytes

    def collect(self) -> Iterator[Metric]:
        if not self._relayed_bytes:
            return
        relayed = CounterMetricFamily(
            "shoal_relayed_bytes_total",
            "Total bytes relayed between two nodes without direct connectivity.",
            labels=["node", "other"],
        )
        for pair, size in self._relayed_bytes.items():
            relayed.add_metric(list(pair), size)
        yield relayed


class RpcCollector(Collector):
    """Outgoing RPCs to managers, by method and transport."""

    def __init__(self, stats: CallStats) -> None:
        self._stats = stats

    def collect(self) -> Iterator[Metric]:
        started = CounterMetricFamily(
            "shoal_rpc_client_calls_total", "RPCs sent to managers.", labels=["method", "transport"]
        )
        active = GaugeMetricFamily(
            "shoal_rpc_client_active_calls",
            "RPCs to managers in progress, including streams.",
            labels=["method", "transport"],
        )
        for key, count in self._stats.started.items():
            started.add_metric(key, count)
            active.add_metric(key, self._stats.active[key])
        yield from (started, active)


def render_metrics(collectors: Iterable[Collector]) -> bytes:
    """Render the collectors and the process metrics in the Prometheus text format."""
    registry = CollectorRegistry(auto_describe=False)
    ProcessCollector(registry=registry)
    PlatformCollector(registry=registry)
    for collector in collectors:
        registry.register(collector)
    return generate_latest(registry)
