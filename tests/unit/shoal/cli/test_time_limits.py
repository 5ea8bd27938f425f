"""Every command that waits takes --wait-timeout, and every duration may be a number of seconds."""

import re

import pytest

from shoal.cli.session import Session
from shoal.client.errors import ConvergenceError, UsageError
from shoal.client.flags.parser import parse_args
from shoal.client.waiting import Pace, Poller, Waiter, WaitLimit
from testkit.inventory.command_tree import iter_commands

COMMANDS = dict(iter_commands())
DURATION_NAME = re.compile(r"(timeout|interval|period|delay|deadline|every|after|expir.*|monitor|^time)$")
NOT_DURATIONS = {"cpu-period", "cpu-rt-period", "snapshot-interval"}
"""These count microseconds or log entries."""


def parse(path, *args):
    flags = parse_args(args, COMMANDS[path].flags).flags
    return {name: flags.value(name) for name in flags.names()}


class Timeline:
    def __init__(self, limit):
        self.now, self.session = 0.0, Session(host=None, tls=None, env={}, config_dir="")
        self.session.wait_limit = WaitLimit(limit)

    def sleep(self, seconds):
        self.now += seconds

    def wait(self, seconds, kind=Waiter, **options):
        end, options = self.now + seconds, {"pace": Pace.every(1), "sleep": self.sleep, **options}
        waiter = kind(self.session, "The backup continues.", clock=lambda: self.now, **options)
        while waiter.poll(lambda: self.now < end):
            waiter.pause()


def test_exactly_the_commands_that_wait_accept_the_limit():
    waiting = {path for path, command in COMMANDS.items() if command.waits}
    assert waiting == {
        path
        for path, command in COMMANDS.items()
        if any(flag.name == "wait-timeout" and not flag.hidden for flag in command.flags)
    }
    for path in waiting:
        for value in ("90", "90s", "1m30s"):
            assert parse(path, "--wait-timeout", value) == {"wait-timeout": 90}
        for value in ("-1", "soon", "", "inf"):
            with pytest.raises(UsageError):
                parse(path, "--wait-timeout", value)


def test_every_duration_flag_takes_both_syntaxes():
    checked = set()
    for path, command in COMMANDS.items():
        for flag in command.flags:
            if flag.kind.metavar == "duration" or DURATION_NAME.search(flag.name):
                checked.add(flag.name)
                if flag.name not in NOT_DURATIONS:
                    assert parse(path, f"--{flag.name}=90") == parse(path, f"--{flag.name}=90s"), path
    assert {"stop-timeout", "drain-timeout", "update-delay", "expires", "snapshot-every"} <= checked


@pytest.mark.parametrize("path", ["up", "down", "stop", "restart", "project stop", "project restart"])
def test_timeout_is_still_the_grace_period(path):
    assert parse(path, "-t", "5") == parse(path, "--timeout", "5s") == {"timeout": 5}


def test_whole_seconds_are_rounded_up_and_may_be_unlimited():
    assert parse("stop", "-t", "100ms") == {"timeout": 1}
    assert parse("stop", "-t", "-1") == {"timeout": -1}


def test_waits_share_the_limit_and_other_work_is_free():
    timeline = Timeline(10)
    timeline.wait(6)
    timeline.sleep(100)
    with pytest.raises(ConvergenceError, match="10 s\nThe backup continues"):
        timeline.wait(6)
    assert timeline.now == 110


def test_limit_ends_a_wait_that_has_its_own_timeout():
    with pytest.raises(ConvergenceError):
        Timeline(3).wait(20, timeout=60)


def test_limit_does_not_end_a_stream():
    timeline = Timeline(3)
    timeline.wait(20, Poller)
    timeline.wait(3)
    assert timeline.now == 23


def test_nested_waits_count_once():
    limit = WaitLimit(10)
    limit.charge(2, 5)
    limit.charge(0, 6)
    assert limit.remaining == 6
