"""`shoal status` is read at a glance: how many things, each with who, why and what helps."""

import re
from datetime import datetime, timedelta, timezone

import pytest

from shoal.cli.commands.access.whoami import format_identity
from shoal.cli.commands.status import format_status
from shoal.client.connection.client import Json
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
NOW = datetime(2027, 1, 15, 20, tzinfo=timezone(timedelta(hours=1), "CET"))
WELL = {"Leader": True, "Nodes": 5, "Services": 1, "ServingTasks": 20, "Troubles": []}
LOST = {
    "Title": "w1 does not answer",
    "Reason": "heartbeat failure",
    "Meanwhile": "",
    "Cure": {"Text": "Start it again", "Command": ""},
}
FAILS = {
    "Title": "pay.1 fails again and again",
    "Reason": "failed with exit code 1",
    "Meanwhile": "on m2; tried again in 40 s",
    "Cure": {"Text": "Go back to pay:2.3", "Command": "shoal service rollback pay"},
}


@pytest.mark.parametrize(
    ("answer", "case"),
    [
        (WELL, "healthy"),
        (
            {**WELL, "Relayed": [{"Nodes": ["h1", "h2"], "Relay": "m1", "BytesPerSecond": 1_200_000}] * 12},
            "relayed traffic",
        ),
        (
            {**WELL, "Troubles": [FAILS, LOST]},
            "problems",
        ),
        (
            {
                **WELL,
                "Notes": [
                    {
                        "Title": "agent runs on no node",
                        "Reason": "constraint: node.labels.gpu==1; m1 has no such label",
                    }
                ],
            },
            "notes",
        ),
        (
            {
                **WELL,
                "Soon": [
                    {
                        "Title": "leaky: memory reaches its limit at 1:00 UTC",
                        "Reason": "it grows",
                        "At": "2027-01-16T01:00:00.5Z",
                        "When": "at 1:00 UTC",
                        "Cure": {
                            "Text": "Replace its tasks",
                            "Command": "shoal service update --force leaky",
                        },
                    },
                    {"Title": "The last backup of data is 9 days old", "Reason": ""},
                ],
            },
            "advice",
        ),
        (
            {
                "Leader": False,
                "Troubles": [{"Title": "The swarm has no leader", "Reason": "2 of 3 managers are needed"}],
            },
            "no leader",
        ),
    ],
)
def test_it_is_said_in_sentences(answer: Json, case: str) -> None:
    GOLDEN.check(f"status: {case}", list(format_status(answer, NOW)))


def test_problems_wrap_at_words_and_keep_commands_whole() -> None:
    command = "shoal service update --constraint-rm node.labels.disk==ssd --limit-memory 512m guestbook_web"
    problem = {
        "Title": "guestbook_web has no ready tasks, and every request for guestbook.example.org has failed",
        "Reason": "No node has the label that its tasks need. To see each node, run `shoal service why web`.",
        "Cure": {"Text": "Remove the constraint", "Command": command},
    }
    report, now = {"Leader": "m1", "Troubles": [problem]}, NOW
    assert list(format_status(report, now, 80))[2:] == [
        "guestbook_web has no ready tasks, and every request for guestbook.example.org",
        "    has failed",
        "  No node has the label that its tasks need. To see each node, run",
        "  `shoal service why web`.",
        "  Remove the constraint:",
        f"    {command}",
    ]
    assert list(format_status(report, now))[-1] == f"  Remove the constraint: {command}"


@pytest.mark.parametrize(
    ("used", "limit", "shown"),
    [(None, 0, "no limit"), (10**9, 0, "1, no limit"), (10**9, 2 * 10**9, "1 of 2")],
)
def test_whoami_states_a_missing_limit_once(used: int | None, limit: int, shown: str) -> None:
    team = {"Name": "shop", "Members": {"ann": "view"}, "Stacks": ["shop"]}
    team |= {"UsedCPU": used, "LimitCPU": limit, "UsedMemory": 0, "LimitMemory": 0}
    row = list(format_identity({"Name": "ann", "Administrator": False, "Teams": [team]}))[3]
    assert re.split(" {2,}", row)[3] == shown
