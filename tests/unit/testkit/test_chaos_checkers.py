"""The checkers of `make chaos` detect each kind of violation, and accept what the manual allows."""

from itertools import islice

import pytest

from integration.chaos.exit_codes import find_disagreement
from integration.chaos.growth import Usage, find_growth
from integration.chaos.history import Invariant
from integration.chaos.ledger import Event, Rewind, check_budget, check_ledgers, count_exercised
from integration.chaos.operations import OPERATIONS
from integration.chaos.plan import Fault, draw_features, draw_rounds
from integration.chaos.workloads import find_partial_deployment


def event(at, kind, process, *details, ledger="db"):
    return Event(at, kind, ledger, process, "m1", details)


WRITTEN = [event(0, "open", "a"), *(event(n, "ack", "a", str(n)) for n in (1, 2, 3))]


@pytest.mark.parametrize(
    ("later", "rewinds", "expected"),
    [
        ([event(5, "open", "b", "a=3")], [], []),
        ([event(5, "open", "b", "a=4")], [], []),
        ([event(5, "open", "b", "a=2")], [], [Invariant.DURABILITY]),
        ([event(5, "open", "b")], [], [Invariant.CURRENT_VOLUME]),
        ([event(5, "read", "hook", "a=2")], [], [Invariant.CURRENT_VOLUME]),
        ([event(5, "open", "b", "a=3"), event(6, "ack", "a", "4")], [], [Invariant.SINGLE_WRITER]),
        ([event(5, "open", "b", "a=2")], [Rewind("db", 2.5, 4)], []),
        ([event(5, "open", "b", "a=1")], [Rewind("db", 2.5, 4)], [Invariant.DURABILITY]),
        ([event(5, "open", "b", "a=2")], [Rewind("files", 2.5, 4)], [Invariant.DURABILITY]),
        ([event(5, "open", "b", "a=2")], [Rewind("db", 2.5, 3, 4)], [Invariant.DURABILITY]),
        (
            [event(5, "open", "b", "a=2"), event(6, "ack", "b", "3"), event(7, "open", "c", "a=2")],
            [Rewind("db", 2.5, 4)],
            [Invariant.DURABILITY],
        ),
    ],
)
def test_records_may_be_lost_only_within_the_lag_of_one_rewind(later, rewinds, expected):
    assert [violation.invariant for violation in check_ledgers([*WRITTEN, *later], rewinds)] == expected


@pytest.mark.parametrize(
    ("target", "down", "is_allowed"), [("m2", "m1", True), ("m2", "m3", False), ("", "m1", False)]
)
def test_only_a_restore_away_from_a_down_node_may_leave_its_writer_running(target, down, is_allowed):
    later = [event(5, "open", "b", "a=2")._replace(node="m2"), event(6, "ack", "a", "4")]
    restore = Rewind("db", 2.5, 4, 7, target, frozenset({down}))
    found = [violation.invariant for violation in check_ledgers([*WRITTEN, *later], [restore])]
    assert found == ([] if is_allowed else [Invariant.SINGLE_WRITER])


def test_the_summary_counts_relocations_and_rewinds():
    later = [
        event(5, "open", "b", "a=2")._replace(node="m2"),
        event(6, "open", "c", "a=2")._replace(node="m2"),
    ]
    assert count_exercised([*WRITTEN, *later]) == {
        "starts": 3,
        "starts on another node": 1,
        "starts after a rewind": 1,
    }


@pytest.mark.parametrize(("second_stop", "count"), [(2, 1), (4, 0)])
def test_a_replica_may_stop_only_after_the_previous_one_is_back(second_stop, count):
    events = [
        event(1, "stop", "a", ledger="kv-1"),
        event(3, "open", "b", ledger="kv-1"),
        event(second_stop, "stop", "c", ledger="kv-2"),
    ]
    assert len(list(check_budget(events, ("kv-1", "kv-2")))) == count


@pytest.mark.parametrize(
    ("numbers", "is_partial"),
    [({"api": 2, "cache": 2}, False), ({"api": 4, "cache": 2}, True), ({"api": 3, "cache": 3}, True)],
)
def test_a_stack_must_have_the_services_of_one_deployment(numbers, is_partial):
    services = {
        f"shop_{name}": {"Spec": {"TaskTemplate": {"ContainerSpec": {"Env": [f"DEPLOYMENT={number}"]}}}}
        for name, number in numbers.items()
    }
    assert bool(find_partial_deployment(services)) == is_partial


RECORDED = [
    Usage(64.2, 24.0, 407_208, 73),
    Usage(68.5, 24.9, 412_718, 76),
    Usage(70.2, 25.4, 413_702, 77),
    Usage(71.2, 24.9, 410_026, 72),
    Usage(71.8, 25.8, 415_933, 75),
    Usage(71.0, 25.9, 414_497, 78),
    Usage(71.4, 26.6, 413_958, 76),
]
"""The checkpoints of one manager in a 30-minute run."""


def test_warm_up_and_noise_are_not_growth():
    assert not list(find_growth(RECORDED))


@pytest.mark.parametrize(
    ("field", "leak", "unit"),
    [
        ("resident", 1, "resident"),
        ("malloc", 0.4, "malloc"),
        ("blocks", 1500, "blocks"),
        ("files", 3, "files"),
    ],
)
def test_small_leak_in_each_interval_is_reported(field, leak, unit):
    leaking = [one._replace(**{field: getattr(one, field) + n * leak}) for n, one in enumerate(RECORDED)]
    (growth,) = find_growth(leaking)
    assert unit in growth


def test_a_run_that_is_too_short_does_not_pass_the_growth_check():
    assert list(find_growth(RECORDED[:-1]))


def test_a_seed_determines_its_rounds_and_the_seeds_cover_every_feature():
    features = [draw_features(seed, list(OPERATIONS), restarts=True) for seed in range(10)]
    assert {name for one in features for name in one.operations} == set(OPERATIONS)
    assert {fault for one in features for fault in one.faults} == set(Fault)
    first, again, other = (list(islice(draw_rounds(seed, features[0]), 6)) for seed in (1, 1, 2))
    assert first == again != other


@pytest.mark.parametrize(
    ("code", "during", "after", "agrees"),
    [
        (0, {"v1", "v2"}, {"v2"}, True),
        (0, {"v1", "v2"}, {"v1", "v2"}, False),
        (0, {"v1", "v2"}, None, True),
        (0, {"v1"}, None, False),
        (2, {"v1"}, {"v1"}, True),
        (2, {"v1", "v2"}, {"v2"}, False),
        (None, {"v1"}, {"v1"}, False),
    ],
)
def test_exit_code_must_match_the_responses(code, during, after, agrees):
    assert (not find_disagreement(code, "v2", during, after)) == agrees
