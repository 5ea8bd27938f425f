"""Address usage of networks, and warnings before they run out of addresses."""

from msgspec.structs import replace

from manager.allocator.capacity import get_address_usage, iter_shortage_warnings, iter_utilization_warnings
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import TaskChange
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import ReplicatedMode, ServiceMode, ServiceSpec
from shoal_common.api.states import TaskState
from tests.unit.manager.allocator.test_plan import after, cluster, equipped, network, service, tasks
from tests.unit.manager.assertions import assert_wording


def small() -> Snapshot:
    """Thirteen addresses, one of them the service's."""
    return equipped(after(cluster(), network("front", subnet="10.5.0.0/28"), service("web", "front")))


def asking(snapshot: Snapshot, replicas: int, name: str = "web") -> ServiceSpec:
    return replace(
        snapshot.services["web"].spec,
        name=name,
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
    )


def test_utilization_warning_starts_at_80_percent_and_clears_when_tasks_end() -> None:
    nine = equipped(tasks(small(), 9, "web"))
    assert list(iter_utilization_warnings(nine)) == []
    ten = equipped(tasks(nine, 1, "web", first=10))
    assert_wording("allocation", "network nearly full", list(iter_utilization_warnings(ten)))
    fewer = after(TaskChange(id="web-t0001", status=TaskStatus(state=TaskState.FAILED)), snapshot=ten)
    assert list(iter_utilization_warnings(fewer)) == []


def test_address_usage_counts_vips_and_live_tasks() -> None:
    nine = equipped(tasks(small(), 9, "web"))
    assert get_address_usage(nine, nine.networks["front"]) == (10, 13)
    ended = after(TaskChange(id="web-t0001", status=TaskStatus(state=TaskState.FAILED)), snapshot=nine)
    assert get_address_usage(ended, ended.networks["front"]) == (9, 13)


def test_service_that_needs_more_addresses_than_are_free_gets_a_warning() -> None:
    snapshot = equipped(tasks(small(), 4, "web"))
    assert list(iter_shortage_warnings(snapshot, asking(snapshot, 12))) == []
    assert_wording(
        "allocation",
        "network too small for the replicas",
        list(iter_shortage_warnings(snapshot, asking(snapshot, 13))),
    )
    assert list(iter_shortage_warnings(snapshot, asking(snapshot, 7, name="other"))) == [], (
        "seven tasks and an address of its own"
    )
    assert len(list(iter_shortage_warnings(snapshot, asking(snapshot, 8, name="other")))) == 1


def test_network_without_a_subnet_gets_no_warning() -> None:
    bare = after(cluster(), network("front"), service("web", "front"))
    assert list(iter_shortage_warnings(bare, asking(bare, 500))) == []
    assert list(iter_utilization_warnings(bare)) == []
