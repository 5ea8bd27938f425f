"""Every request is counted once on its way from a node's proxy to the managers."""

from manager.web.traffic import SAMPLE_SECONDS, TRAFFIC_RETENTION, TrafficHistory
from node_agent.host.traffic_meter import TrafficMeter
from shoal_common.aio.clock import ManualClock
from shoal_common.api.ingress.traffic import NodeTraffic, RequestCounts
from worker.data_plane.web.metrics import SiteMetrics


async def test_node_reports_differences_across_a_counter_reset():
    readings = iter([(1000, 500), (1010, 502), (3, 1), (3, 1)])

    async def fetch_totals():
        successes, errors = next(readings)
        return {
            "s": SiteMetrics(responses={"4xx": successes, "5xx": errors}, latency_buckets={0.25: successes})
        }

    meter = TrafficMeter(fetch_totals, ManualClock())
    await meter.measure()
    assert meter.pop_traffic() is None
    await meter.measure()
    await meter.measure()
    assert meter.pop_traffic().services == {"s": RequestCounts(16, 3, {250: 13})}
    assert meter.pop_traffic() is None
    await meter.measure()
    assert meter.pop_traffic().services == {}


def test_follower_has_the_bounded_history_of_the_leader():
    leader, follower = TrafficHistory(), TrafficHistory()
    report = NodeTraffic(5000, {str(number): RequestCounts(2, 1) for number in range(20)})
    follower.record(report, now=99_999)  # from a leader whose clock was ahead
    for now in range(1000, 2000):
        leader.record(report, now=now)
        while now > 1900 and (page := leader.get_page(follower.updated_at)):
            assert len(page) < TRAFFIC_RETENTION / SAMPLE_SECONDS
            follower.add(page)
    assert (
        follower.count("0", 0)
        == leader.count("0", 0)
        == RequestCounts(2 * TRAFFIC_RETENTION, TRAFFIC_RETENTION)
    )


def test_percentile_beyond_the_histogram_is_marked():
    assert RequestCounts(100, 0, {10: 94, 250: 95, 10_000: 100}).p95 == (250, True)
    assert RequestCounts(100, 0, {10: 0, 10_000: 94}).p95 == (10_000, False)
