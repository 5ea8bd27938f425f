"""Runs one cell: rolls a release out, repeats that and rolls back, and checks each step against the observer.

A report may take a moment to turn green. It must not be green at any time after a command has failed.
"""

import json
import time
import traceback
from collections.abc import Callable, Set
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack

from integration.rollouts.entry_points import FAILED, REJECTED, SUCCESS, EntryPoint
from integration.rollouts.observer import NO_RESPONSE, Observer, get_propagation_time
from integration.rollouts.releases import Release
from integration.rollouts.rig import Indicator, Rig
from testkit.api_client import filtered
from testkit.traffic import Traffic
from testkit.waits import scale_for_load, wait_until

MONITOR_SECONDS = 5
"""How long a command watches healthy tasks by default."""
SLACK_SECONDS = 8
"""For starting containers and polling, on an idle machine."""


def run_cell(rig: Rig, app: str, kind: type[EntryPoint], release: Release) -> tuple[list[str], str]:
    """Return the disagreements, and a timeline of the commands and the observations."""
    start = time.monotonic()
    with ExitStack() as cleanup:
        entry = kind(rig, app, release, cleanup)
        commands = cleanup.enter_context(ThreadPoolExecutor(1))
        cleanup.callback(entry.remove)  # also ends a command that is still waiting
        traffic = Traffic(
            rig.client,
            [daemon.address for daemon in rig.cluster.daemons.values()],
            port=80,
            host_name=entry.new.hostname,
            keep_alive_clients=0,
            one_shot_clients=1,
            pause=0.5,
        )
        observer = Observer(cleanup.enter_context(traffic))
        judge = Judge(entry, observer, commands)
        try:
            judge.run()
        except (AssertionError, OSError) as error:
            judge.require(False, f"cannot continue: {error!r}")
            entry.record(traceback.format_exc(-2))
        if judge.disagreements:
            entry.run("service", "ps", "--no-trunc", entry.service)
    events = sorted([*entry.log, *observer.describe()])
    lines = (f"{at - start:6.1f} " + text.replace("\n", "\n" + " " * 9) for at, text in events)
    return judge.disagreements, "\n".join(lines)


class Judge:
    def __init__(self, entry: EntryPoint, observer: Observer, commands: ThreadPoolExecutor) -> None:
        self._entry, self._observer, self._commands = entry, observer, commands
        self._step = "preparation"
        self.disagreements: list[str] = []

    def require(self, condition: object, disagreement: str) -> None:
        if not condition:
            self.disagreements.append(f"{self._step}: {disagreement}")
            self._entry.record(f"DISAGREEMENT: {disagreement}")

    def run(self) -> None:
        entry = self._entry
        entry.prepare()
        for step in ("rollout", "repeat"):
            self._step = step
            if entry.new.release.works:
                self._judge_success(entry.roll_out, entry.responses, entry.new.release.seconds)
            elif entry.is_rejected:
                self._judge_rejection()
            else:
                self._judge_failure()
        self._step = "rollback"
        self._judge_success(entry.roll_back, {entry.restored.response}, 0)

    def _execute(self, command: Callable[[], int], seconds: float) -> tuple[int, float, float]:
        """Return the exit code and the start and end times of a command whose outcome takes `seconds`."""
        start, slack = time.monotonic(), 0.0
        running = self._commands.submit(lambda: (command(), time.monotonic()))
        has_looked, undecided_at = False, start
        while not wait([running], timeout=2).done:
            now, slack = time.monotonic(), max(slack, scale_for_load(SLACK_SECONDS))
            assert now - start < seconds + MONITOR_SECONDS + slack, f"still waiting after {now - start:.0f} s"
            if self._entry.reverts or not self._has_failed():
                undecided_at = time.monotonic()
            assert now - undecided_at < slack / 2 + 2, "still waiting, although the rollout has failed"
            if not has_looked and now - start > slack and self._was_down(now):
                self._check_console_during_outage()
                has_looked, undecided_at = True, time.monotonic()
        code, end = running.result()
        return code, start, end

    def _check_exit_code(self, code: int, expected: int, seen: Set[str]) -> None:
        if self._step == "repeat" and self._entry.rejects_repeat:
            expected = REJECTED
        self.require(code == expected, f"exit code {code} instead of {expected}; visitors see {seen}")

    def _judge_success(self, command: Callable[[], int], responses: Set[str], seconds: float) -> None:
        code, start, end = self._execute(command, seconds + SLACK_SECONDS)
        # An unchanged repeat must not disturb the application at all.
        seen = self._observer.watch(start if self._step == "repeat" else end + get_propagation_time())
        assert seen == responses, f"exit code {code}, but visitors see {seen} instead of {responses}"
        self._check_exit_code(code, SUCCESS, seen)
        delay = end - self._observer.find_steady_time(responses, start)
        self.require(delay < MONITOR_SECONDS + scale_for_load(SLACK_SECONDS), f"ended {delay:.0f} s late")
        self._require_soon(lambda: not self._list_problems(), "`status` reports a problem")
        self._check_green()

    def _check_green(self) -> None:
        if self._entry.is_stack:
            self._require_soon(lambda: self._get_stack_status() == (0, "successful"), "`stack status` is red")
        self._require_soon(
            lambda: all(badge.is_green for badge in self._read_badges().values()), "the console is not green"
        )

    def _judge_rejection(self) -> None:
        entry = self._entry
        code, start, _ = self._execute(entry.roll_out, 0)
        seen = self._observer.watch(start + get_propagation_time())
        self._check_exit_code(code, REJECTED, seen)
        self.require(seen == {entry.old.response}, f"visitors see {seen} after the rejection")
        self.require(bool(self._list_problems()) == entry.reports_undone_release, "`status` is wrong")
        self._check_green()

    def _judge_failure(self) -> None:
        entry, release = self._entry, self._entry.new.release
        # A repeat is a new attempt, with its own deadline.
        seconds = release.seconds + entry.new.deadline + entry.reverts * (MONITOR_SECONDS + SLACK_SECONDS)
        code, start, end = self._execute(entry.roll_out, seconds)
        is_early = (
            code == SUCCESS and release.serves_briefly and not entry.monitors and self._step == "rollout"
        )
        if is_early:
            self._require_soon(lambda: self._get_stack_status()[1] == "failed", "the revision did not fail")

        if entry.reports_undone_release or not entry.reverts:
            self.require(self._list_problems(), "`status` reports no problem")
        if entry.is_stack:
            self.require(self._get_stack_status() != (0, "successful"), "`stack status` reports success")
            # `up` gives up on an unschedulable service before the managers do.
            self._require_soon(lambda: self._get_stack_status()[0] == FAILED, "`stack status` exits with 0")
        seen = self._observer.watch(end + get_propagation_time())
        was_served = entry.new.response in self._observer.get_responses(start)
        self.require(release.serves_briefly or not was_served, "visitors reached the broken release")
        self._check_exit_code(code, SUCCESS if is_early and was_served else FAILED, seen)
        if entry.has_safeguards and not release.serves_briefly:
            during = self._observer.get_responses(start + get_propagation_time())
            self.require(during == {entry.old.response}, f"visitors saw {during} despite the web defaults")
        if entry.reverts:
            self.require(seen == {entry.old.response}, f"visitors see {seen} after the automatic rollback")
        revision = self._check_console_during_outage().get("revision")
        self.require(not (revision and revision.is_green), "the console shows a successful revision")

    def _require_soon(self, condition: Callable[[], bool], disagreement: str) -> None:
        try:
            wait_until(condition, what=disagreement, seconds=20, every=2)
        except TimeoutError:
            self.require(False, disagreement)

    def _was_down(self, at: float) -> bool:
        return self._observer.get_responses(at - 2 * get_propagation_time()) == {NO_RESPONSE}

    def _check_console_during_outage(self) -> dict[str, Indicator]:
        """Return the console's indicators. None of them may be green if the application was down."""
        indicators = self._read_badges()
        if self._was_down(time.monotonic()):
            (indicators["home"],) = self._entry.rig.console.read("/", ".troubles h1:not(:empty)")
        for name, shown in indicators.items():
            if shown.is_green:
                self._observer.watch(shown.at + get_propagation_time())
                self.require(not self._was_down(shown.at), f"down, but the {name} page says {shown.text!r}")
        return indicators

    # -- what Shoal reports ----------------------------------------------------------------------------------
    def _has_failed(self) -> bool:
        """Return True if the managers have decided that the rollout failed."""
        entry, get = self._entry, self._entry.rig.manager.get
        services = get(filtered("/services", name=[entry.service]))
        states = {service.get("UpdateStatus", {}).get("State") for service in services}
        if entry.has_safeguards and "rollback_started" in states:
            return False  # the command also reports the outcome of the automatic rollback
        if entry.is_stack:
            return get(f"/shoal/stacks/{entry.app}/deployments")[0]["State"] == "failed"
        return bool(states & {"paused", "rollback_paused"})

    def _list_problems(self) -> list[str]:
        """Return the problems of this application. The exit code also covers those of other cells."""
        done = self._entry.query("status", "--format", "json")
        problems = json.loads(done.stdout)["Troubles"]
        self.require(done.returncode == bool(problems), f"`status` exits with {done.returncode}")
        own = [problem["Title"] for problem in problems if self._entry.app in json.dumps(problem)]
        self._entry.record(f"status: {own}")
        return own

    def _get_stack_status(self) -> tuple[int, str]:
        done = self._entry.query("stack", "status", "--format", "json", self._entry.app)
        result = done.returncode, json.loads(done.stdout)["State"]
        self._entry.record(f"stack status: {result}")
        return result

    def _read_badges(self) -> dict[str, Indicator]:
        entry, read, badges = self._entry, self._entry.rig.console.read, {}
        (badges["service"],) = read(f"/services/{entry.service}", ".stands .badge")
        if entry.is_stack:
            badges["stack"], badges["revision"] = read(
                f"/stacks/{entry.app}", ".title:has(h1) .badge", ".deployment .title .badge"
            )
        entry.record(f"console: { ({name: badge[:2] for name, badge in badges.items()}) }")
        return badges
