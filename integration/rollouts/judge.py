"""Runs one cell: rolls a release out, repeats that and rolls back, and checks each step against the observer.

A report may take a moment to turn green. It must not be green at any time after a command has failed. If a release
fails after its command has ended, the reports must follow the observer within `AGREEMENT_SECONDS`.
"""

import json
import time
import traceback
from collections.abc import Callable, Set
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from typing import Any

from integration.rollouts.entry_points import FAILED, REJECTED, SUCCESS, EntryPoint
from integration.rollouts.observer import HEADERS, NO_RESPONSE, Observer, get_propagation_time, open_browsers
from integration.rollouts.releases import Release
from integration.rollouts.rig import Indicator, Rig
from testkit.api_client import filtered
from testkit.traffic import REQUEST_TIMEOUT, Traffic
from testkit.waits import scale_for_load, wait_until

MONITOR_SECONDS = 5
"""How long a command watches healthy tasks by default."""
SLACK_SECONDS = 8
"""For starting containers and polling, on an idle machine."""
ERROR_MONITOR_SECONDS = 60
"""The monitor period of an update with a maximum error rate."""
BASELINE_SECONDS = 15
"""Such an update is compared with the requests that the nodes have reported before it."""
REPORT_SECONDS, VERDICT_SECONDS = 10, 60
"""How much longer a command can wait for a release's first responses, and for the verdict on failed ones."""
AGREEMENT_SECONDS = 45
ROLLBACK_SECONDS = 60
"""From the first failed request until the old version responds again."""


def run_cell(rig: Rig, app: str, kind: type[EntryPoint], release: Release) -> tuple[list[str], str]:
    """Return the disagreements, and a timeline of the commands and the observations."""
    start = time.monotonic()
    with ExitStack() as cleanup:
        entry = kind(rig, app, release, cleanup)
        commands = cleanup.enter_context(ThreadPoolExecutor(1))
        cleanup.callback(entry.remove)  # also ends a command that is still waiting
        traffic = Traffic(
            rig.client,
            entry.addresses,
            port=80,
            host_name=entry.new.hostname,
            headers=HEADERS,
            keep_alive_clients=0,
            # Each request to a release that hangs takes five seconds, and an error rate needs dozens.
            one_shot_clients=(10 if release.hangs else 2) // len(entry.addresses),
            pause=1.5 if release.hangs else 0.5,
        )
        browsers = open_browsers(rig.client, entry.addresses, entry.new.hostname)
        observer = Observer(cleanup.enter_context(traffic), cleanup.enter_context(browsers))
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
        self._monitor = ERROR_MONITOR_SECONDS if entry.new.release.has_error_limit else MONITOR_SECONDS
        self._monitor += REPORT_SECONDS * entry.awaits_responses
        self._reported: list[str] | None = None
        self.disagreements: list[str] = []

    def require(self, condition: object, disagreement: str) -> None:
        if not condition and (text := f"{self._step}: {disagreement}") not in self.disagreements:
            self.disagreements.append(text)
            self._entry.record(f"DISAGREEMENT: {disagreement}")

    def run(self) -> None:
        entry = self._entry
        entry.prepare()
        release = entry.new.release  # the preparation may have changed it
        if release.has_error_limit or release.hangs:
            time.sleep(BASELINE_SECONDS)
        repeats = entry.changes_spec and not (release.fails_late or release.hangs)
        for step in ("rollout", "repeat") if repeats else ("rollout",):
            self._step = step
            if release.works:
                self._judge_success(entry.roll_out, entry.responses, release.seconds)
            elif entry.is_rejected:
                self._judge_rejection()
            else:
                self._judge_failure()
        self._step = "rollback"
        self._judge_success(entry.roll_back, {entry.restored.response}, 0)

    def _execute(self, command: Callable[[], int], seconds: float) -> tuple[int, float, float]:
        """Return the exit code and the start and end times of a command whose outcome takes `seconds`."""
        start, slack = time.monotonic(), 0.0
        seconds += self._monitor + scale_for_load(self._entry.overhead)
        running = self._commands.submit(lambda: (command(), time.monotonic()))
        release = self._entry.new.release
        # Nothing can show such a hang until visitors have given up.
        has_looked, undecided_at = release.hangs and release.fails_late, start
        while not wait([running], timeout=2).done:
            now, slack = time.monotonic(), max(slack, scale_for_load(SLACK_SECONDS))
            assert now - start < seconds + slack, f"still waiting after {now - start:.0f} s"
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
        settled_at = end + get_propagation_time()
        seen = self._observer.watch(start if self._step == "repeat" else settled_at)
        assert seen == responses, f"exit code {code}, but visitors see {seen} instead of {responses}"
        self._check_exit_code(code, SUCCESS, seen)
        self._require_soon(
            lambda: self._observer.have_same_tasks(settled_at), "browsers reach other tasks than new clients"
        )
        delay = end - self._observer.find_steady_time(responses, start)
        self.require(delay < self._monitor + scale_for_load(SLACK_SECONDS), f"ended {delay:.0f} s late")
        if self._entry.changes_spec:
            self._require_soon(lambda: not self._list_problems(), "`status` reports a problem")
        else:  # the failures of the same spec take a while to expire
            self._require_by(end, AGREEMENT_SECONDS, lambda: not self._list_problems(), "`status` is clean")
        self._check_green()

    def _check_green(self) -> None:
        if self._entry.is_stack:
            self._require_soon(self._is_stack_green, "`stack status` is red")
        self._require_soon(
            lambda: all(badge.is_green for badge in self._read_badges().values()), "the console is not green"
        )

    def _judge_rejection(self) -> None:
        entry = self._entry
        code, start, _ = self._execute(entry.roll_out, 0)
        seen = self._observer.watch(start + get_propagation_time())
        self._check_exit_code(code, REJECTED, seen)
        self.require(seen == {entry.old.response}, f"visitors see {seen} after the rejection")
        self.require(bool(self._list_problems()) == entry.reports_rejection, "`status` is wrong")
        self._check_green()

    def _judge_failure(self) -> None:
        entry, release = self._entry, self._entry.new.release
        # A repeat is a new attempt, with its own deadline.
        seconds = release.seconds + entry.new.deadline + entry.reverts * (MONITOR_SECONDS + SLACK_SECONDS)
        seconds += VERDICT_SECONDS * (release.hangs and entry.awaits_responses)
        code, start, end = self._execute(entry.roll_out, seconds)
        is_new = self._step == "rollout" or entry.undoes_release
        if release.fails_late or (
            code == SUCCESS and release.serves_briefly and not entry.monitors and is_new
        ):
            self._judge_late_failure(code, start, end)
            return

        self.require(self._list_problems(), "`status` reports no problem")
        self._check_remedy()
        if entry.is_stack:
            code_now, state, _ = self._read_stack_status()
            is_successful = (code_now, state) == (SUCCESS, "successful") and len(entry.responses) == 1
            self.require(not is_successful, "`stack status` reports success")
            # `up` gives up on an unschedulable service before the managers do.
            self._require_soon(self._is_stack_red, "`stack status` exits with 0")
        seen = self._observer.watch(end + get_propagation_time())
        was_served = entry.new.response in self._observer.get_responses(start)
        self.require(release.serves_briefly or not was_served, "visitors reached the broken release")
        self._check_exit_code(code, FAILED, seen)
        if entry.has_safeguards and not (release.serves_briefly or release.hangs):
            during = self._observer.get_responses(start + get_propagation_time())
            self.require(during == {entry.old.response}, f"visitors saw {during} despite the web defaults")
        if entry.undoes_release and release.serves_briefly and not entry.reverts:
            self._judge_automatic_rollback(end)  # a reserve may have to answer first
        elif entry.undoes_release:
            self.require(seen == {entry.old.response}, f"visitors see {seen} after the automatic rollback")
        revision = self._check_console_during_outage().get("revision")
        if entry.changes_spec:
            self.require(not (revision and revision.is_green), "the console shows a successful revision")

    def _judge_late_failure(self, code: int, start: float, end: float) -> None:
        entry, observer, release = self._entry, self._observer, self._entry.new.release
        if release.hangs:
            broke_at = wait_until(lambda: observer.find_timeout(end), what="a request hangs", every=1)
            self._check_exit_code(code, FAILED if entry.awaits_responses else SUCCESS, {NO_RESPONSE})
        else:
            broke_at = wait_until(
                lambda: observer.find_breakdown(entry.new.response, start), what="the release fails", every=1
            )
            if abs(broke_at - end) > 2 * get_propagation_time():
                seen = observer.get_responses(end - 2 * get_propagation_time(), end)
                self._check_exit_code(code, SUCCESS if broke_at > end else FAILED, seen)
        entry.record(f"the release failed {time.monotonic() - broke_at:.1f} s ago")
        if entry.undoes_release:
            self._judge_automatic_rollback(broke_at)
            if entry.has_reserve and not (release.hangs or release.cycle):
                lost = observer.list_losses(broke_at + 3 * get_propagation_time(), entry.new.response)
                self.require(not lost, f"requests failed despite the reserve: {lost}")
        else:
            self._judge_lasting_failure(broke_at)

    def _judge_automatic_rollback(self, broke_at: float) -> None:
        entry, observer = self._entry, self._observer

        def is_restored() -> bool:
            status = entry.rig.manager.get(f"/services/{entry.service}").get("UpdateStatus", {})
            return str(status.get("State")).startswith("rollback")

        def is_undone() -> bool:
            return observer.get_responses(time.monotonic() - 3) == {entry.old.response}

        self._require_by(
            broke_at, AGREEMENT_SECONDS, lambda: is_undone() or self._list_problems(), "`status` agrees"
        )
        assert self._require_by(broke_at + 3, ROLLBACK_SECONDS, is_undone, "the old version responds"), "down"
        # A reserve answers between restarts, and the next crash fails the release.
        limit = ROLLBACK_SECONDS + entry.new.release.cycle
        self._require_by(broke_at + 3, limit, lambda: is_restored() and is_undone(), "the release is gone")
        seen = observer.watch(time.monotonic())
        self.require(seen == {entry.old.response}, f"visitors see {seen} after the automatic rollback")
        self.require(self._list_problems(), "`status` reports no problem")
        self._check_remedy()
        if entry.is_stack:
            self._require_soon(self._is_stack_red, "`stack status` exits with 0")

    def _judge_lasting_failure(self, broke_at: float) -> None:
        """The reports turn red, and stay so while a release that keeps restarting responds again."""
        entry, release = self._entry, self._entry.new.release
        reports: dict[str, Callable[[], object]] = {"`status`": self._list_problems}
        if entry.is_stack:
            reports["`stack status`"] = self._is_stack_red
        for name, is_red in reports.items():
            self._require_by(broke_at, AGREEMENT_SECONDS, is_red, f"{name} agrees")
        self._check_remedy()
        until = time.monotonic() + release.cycle
        if release.cycle:
            self._wait_for_restart(until)
        self.require(self._is_console_red(), "the console is green")
        while time.monotonic() < until:
            for name, is_red in reports.items():
                self.require(is_red(), f"{name} turned green again")
            time.sleep(3)
        if release.hangs:
            seen = self._observer.get_responses(time.monotonic() - 3 * REQUEST_TIMEOUT)
            self.require(NO_RESPONSE in seen, "a hang was undone without an error limit")

    def _wait_for_restart(self, until: float) -> None:
        """Return once the release responds, or at `until`, because some restart policies give up."""
        while (now := time.monotonic()) < until:
            if self._entry.new.response in self._observer.get_responses(now - 1):
                return
            time.sleep(1)

    def _is_console_red(self) -> bool:
        badges = self._read_badges()
        if self._entry.new.release.hangs or not self._entry.changes_spec:
            badges.pop("revision", None)  # no deployment has failed
        return not any(badge.is_green for badge in badges.values())

    def _check_remedy(self) -> None:
        """`service why` recommends what `status` does."""
        entry = self._entry
        if entry.is_stack and entry.reverts:
            return  # the problem is the stack's, and its services work again

        def is_same_remedy() -> bool:
            for problem in self._list_problems():
                remedy = (cure := problem.get("Cure") or {}).get("Command") or cure.get("Text", "")
                services = [entry.service]
                if entry.is_stack and entry.new.migration:
                    services.append(f"{entry.app}_migrate")
                why = " ".join(entry.query("service", "why", *services).stdout.decode().split())
                if not remedy or not (remedy in why or remedy.startswith("shoal service why")):
                    entry.record(f"status recommends {remedy!r}; service why: {why}")
                    return False
            return True

        # The state can change between the two commands.
        self.require(
            is_same_remedy() or is_same_remedy(), "`status` and `service why` give different remedies"
        )

    def _require_by(self, since: float, seconds: float, condition: Callable[[], object], what: str) -> bool:
        """Wait for a condition that must hold `seconds` after `since`, plus the delay that load causes."""
        while True:
            elapsed = time.monotonic() - since
            if condition():
                self._entry.record(f"{what} after {elapsed:.0f} s")
                return True
            if elapsed > seconds + scale_for_load(SLACK_SECONDS) - SLACK_SECONDS:
                self.require(False, f"not within {seconds:.0f} s: {what}")
                return False
            time.sleep(1)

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
        if not entry.changes_spec:
            return False
        services = get(filtered("/services", name=[entry.service]))
        states = {service.get("UpdateStatus", {}).get("State") for service in services}
        if entry.has_safeguards and "rollback_started" in states:
            return False  # the command also reports the outcome of the automatic rollback
        if entry.is_stack:
            return get(f"/shoal/stacks/{entry.app}/deployments")[0]["State"] == "failed"
        return bool(states & {"paused", "rollback_paused"})

    def _list_problems(self) -> list[dict[str, Any]]:
        """Return the problems of this application. The exit code also covers those of other cells."""
        _, code, problems = self._entry.rig.status.fetch()
        self.require(code == bool(problems), f"`status` exits with {code}")
        own = [problem for problem in problems if self._entry.app in json.dumps(problem)]
        own = [problem for problem in own if problem["Code"] not in self._entry.side_effects]
        if (codes := [problem["Code"] for problem in own]) != self._reported:
            self._reported = codes
            self._entry.record(f"status: {[problem['Title'] for problem in own]}")
        self.require(len(own) < 2, f"`status` lists one cause as several problems: {codes}")
        return own

    def _read_stack_status(self) -> tuple[int, str, set[str]]:
        """Return the exit code, and the states of the revision and its services."""
        done = self._entry.query("stack", "status", "--format", "json", self._entry.app)
        status = json.loads(done.stdout)
        result = done.returncode, status["State"], {service["State"] for service in status["Services"]}
        self._entry.record(f"stack status: {result}")
        return result

    def _is_stack_green(self) -> bool:
        return self._read_stack_status() == (SUCCESS, "successful", {"healthy"})

    def _is_stack_red(self) -> bool:
        """While another replica serves the visitors, it is enough that the service isn't called healthy."""
        code, _, states = self._read_stack_status()
        return code == FAILED or (len(self._entry.responses) > 1 and "healthy" not in states)

    def _read_badges(self) -> dict[str, Indicator]:
        entry, read, badges = self._entry, self._entry.rig.console.read, {}
        (badges["service"],) = read(f"/services/{entry.service}", ".stands .badge")
        if entry.is_stack:
            badges["stack"], badges["revision"] = read(
                f"/stacks/{entry.app}", ".title:has(h1) .badge", ".deployment .title .badge"
            )
        entry.record(f"console: { ({name: badge[:2] for name, badge in badges.items()}) }")
        return badges
