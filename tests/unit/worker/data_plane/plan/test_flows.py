"""Which connections the kernel forgets: those that get no answer, and no other."""

import msgspec
import pytest

from worker.data_plane.plan.flows import (
    NOT_SERVED,
    TCP,
    UNREPLIED_TCP,
    Flow,
    FlowQuery,
    ServedPort,
    build_flow_queries,
    build_served_ports,
    is_stale_flow,
)
from worker.data_plane.plan.published_ports import PortConflicts, PublishedPort

HERE = frozenset({"127.0.0.1", "192.0.2.1", "10.0.1.1"})
TASK, OTHER, GONE = "10.0.1.2", "10.96.0.2", "10.0.1.9"
LOG, WEB = ("udp", "", 5514), ("tcp", "", 8080)
SERVED = ServedPort(backends=frozenset({TASK, OTHER}))


def sent(
    to: str, answered_by: str = "", *, port: int = 5514, protocol: str = "udp", answered: bool = False
) -> Flow:
    """Without an answerer: not translated."""
    return Flow(
        protocol=protocol, destination=to, port=port, reply_source=answered_by or to, seen_reply=answered
    )


@pytest.mark.parametrize(
    ("flow", "lost"),
    [
        (sent("127.0.0.1"), True),
        (sent("192.0.2.1"), True),
        (sent("192.0.2.1", answered=True), True),
        (sent("192.0.2.1", GONE, answered=True), True),
        (sent("192.0.2.1", TASK), False),
        (sent("192.0.2.1", OTHER, answered=True), False),
        (sent("198.51.100.7"), False),
        (sent("192.0.2.1", port=5515), False),
        (sent("192.0.2.1", port=8080, protocol=TCP), True),
        (sent("192.0.2.1", port=8080, protocol=TCP, answered=True), False),
        (sent("192.0.2.1", GONE, port=8080, protocol=TCP), False),
    ],
    ids=[
        "before there was a task",
        "the same, to the node's address",
        "a program answered and has ended",
        "its task is gone",
        "its task is there",
        "its task is elsewhere",
        "to somebody else's host",
        "another port",
        "a first packet that nobody took",
        "a connection that somebody took",
        "on its way to a task that leaves",
    ],
)
def test_flows_to_a_published_port_that_nobody_there_answers_are_lost(flow: Flow, lost: bool) -> None:
    assert is_stale_flow(flow, {}, {LOG: SERVED, WEB: SERVED}, HERE) is lost


def test_what_another_program_answers_is_left_to_it() -> None:
    had = {LOG: ServedPort(backends=frozenset({TASK, GONE}))}
    theirs = {LOG: ServedPort(backends=frozenset({TASK}), is_reserved=False)}
    cases = (
        (sent("192.0.2.1", answered=True), False),
        (sent("192.0.2.1", "172.17.0.2"), False),
        (sent("192.0.2.1", GONE), True),
    )
    for flow, lost in cases:
        assert is_stale_flow(flow, had, theirs, HERE) is lost
        assert is_stale_flow(flow, had, {}, HERE) is lost, "nor when the port is published no more"
    beside = {LOG: ServedPort(backends=frozenset({TASK}), excluded_addresses=frozenset({"127.0.0.1"}))}
    assert [is_stale_flow(sent(to), {}, beside, HERE) for to in ("127.0.0.1", "192.0.2.1")] == [False, True]


def test_a_port_at_one_address_says_nothing_of_the_others() -> None:
    chosen = {("udp", "192.0.2.1", 5514): SERVED}
    assert [is_stale_flow(sent(to), {}, chosen, HERE) for to in ("192.0.2.1", "127.0.0.1")] == [True, False]


UNTRANSLATED = FlowQuery(port=5514, untranslated=True)


@pytest.mark.parametrize(
    ("before", "now", "wanted"),
    [
        (ServedPort(), SERVED, {UNTRANSLATED}),
        (NOT_SERVED, SERVED, {UNTRANSLATED}),
        (
            msgspec.structs.replace(SERVED, excluded_addresses=frozenset({"127.0.0.1"})),
            SERVED,
            {UNTRANSLATED},
        ),
        (SERVED, ServedPort(backends=frozenset({TASK})), {FlowQuery(port=5514, reply_source=OTHER)}),
        (
            SERVED,
            NOT_SERVED,
            {FlowQuery(port=5514, reply_source=TASK), FlowQuery(port=5514, reply_source=OTHER)},
        ),
        (ServedPort(backends=frozenset({TASK})), SERVED, set()),
        (SERVED, SERVED, set()),
    ],
    ids=[
        "a first task",
        "taken over",
        "taken over at an address",
        "one that went",
        "published no more",
        "one more",
        "nothing",
    ],
)
def test_only_what_a_change_may_have_lost_is_read(
    before: ServedPort, now: ServedPort, wanted: set[FlowQuery]
) -> None:
    assert build_flow_queries({LOG: before}, {LOG: now}) == wanted


def test_a_connection_that_nobody_took_is_looked_for_once_the_port_is_ours_and_not_at_every_task() -> None:
    assert build_flow_queries({WEB: NOT_SERVED}, {WEB: SERVED}) == {UNREPLIED_TCP}
    assert build_flow_queries({WEB: ServedPort()}, {WEB: SERVED}) == set(), "without a task the port refused"


def test_all_published_ports_are_looked_at_when_nobody_knows_what_was() -> None:
    assert build_flow_queries(None, {LOG: SERVED, WEB: SERVED}) == {FlowQuery(port=5514), UNREPLIED_TCP}
    assert build_flow_queries(None, {}) == set()


def test_range_of_ports_needs_one_scan_of_the_table() -> None:
    ports = {("udp", "", number): SERVED for number in range(10_000, 11_000)}
    assert build_flow_queries({}, ports) == {FlowQuery(untranslated=True)}
    assert build_flow_queries(ports, {}) == {FlowQuery(reply_source=task) for task in SERVED.backends}
    assert build_flow_queries(None, ports) == {FlowQuery(), UNREPLIED_TCP}


def test_names_are_asked_of_a_gateway_whoever_publishes_their_port() -> None:
    ports = [
        PublishedPort(protocol="udp", port=number, target=53, local=(TASK,), remote={OTHER: 2})
        for number in (53, 5514)
    ]
    conflicts = PortConflicts(
        in_use={LOG: "syslogd"}, in_use_at=frozenset({("127.0.0.53", "udp", 53), ("127.0.0.1", "tcp", 53)})
    )
    assert build_served_ports(ports, conflicts, gateways=["10.0.1.1"]) == {
        ("udp", "", 53): ServedPort(
            backends=frozenset({TASK}),
            nodes={OTHER: 2},
            excluded_addresses=frozenset({"10.0.1.1", "127.0.0.53"}),
        ),
        LOG: ServedPort(backends=frozenset({TASK}), nodes={OTHER: 2}, is_reserved=False),
    }
