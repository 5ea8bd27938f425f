"""Commands, the history and rollbacks agree with what the visitors of a release get."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import pairwise

import pytest

from integration.conftest import IMAGE
from integration.deployments.test_request_errors import start_cluster
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from testkit.api_client import filtered
from testkit.assertions import fails_with
from testkit.commands import CommandFailed
from testkit.netlab import run_parallel
from testkit.traffic import Traffic
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]

SERVER = r"""
read -r method path rest
while read -r line && [ ${#line} -gt 1 ]; do :; done
[ $path = / ] && [ ! -e /outage ] || STATUS=500
[ ! -e /maintenance ] || STATUS=503
for name in $BACKENDS; do nc -w 1 $name 80 </dev/null >/dev/null 2>&1 || STATUS=500; done
printf 'HTTP/1.1 %s X\r\nConnection: close\r\nContent-Length: %s\r\n\r\n%s' $STATUS ${#VERSION} $VERSION
"""
"""Responds to `/` with `STATUS`. Every other path fails, and so does `/` if /outage exists or a backend is down."""
QUEUE = "read -r version; for job in /tmp/*.job; do mv $job ${job%.job}.$version; break; done 2>/dev/null"
"""Gives one job to the version that connects."""
CONSUMER = "trap 'exit 0' TERM; httpd -p 80; while true; do echo $VERSION | nc -w 1 jobs 80; sleep 0.2; done"


@pytest.fixture(scope="module")
def cluster(archive):
    with start_cluster(archive, 1, name="verdict") as cluster:
        yield cluster


class Project:
    def __init__(self, manager, directory, name):
        self.manager, self.name, self.directory = manager, name, directory / name
        self.directory.mkdir()

    def run(self, *arguments):
        return self.manager.shoal("project", "--file", str(self.directory / "compose.yaml"), *arguments)

    def up(self, web, *flags, **others):
        common = {"image": IMAGE, "stop_grace_period": "0s"}
        services = {name: common | fields for name, fields in {"web": web, **others}.items()}
        (self.directory / "compose.yaml").write_text(json.dumps({"services": services}))
        return self.run("up", "-d", *flags)

    def release(self, version, status, *flags, lifetime=0, has_reserve=False, **backends):
        web = {
            "command": ["nc", "-ll", "-p", "80", "-e", "sh", "-c", SERVER.replace("$", "$$")],
            "environment": {"VERSION": version, "STATUS": status, "BACKENDS": " ".join(backends)},
            "depends_on": [*backends],
            "x-shoal": {"web": {"routes": f"{self.name}.test=80", "plain": True}},
        }
        if has_reserve:
            web["x-shoal"]["update_reserve"] = True
        if lifetime:
            web["command"] = ["sh", "-c", f'"$$@" & sleep {lifetime}; exit 1', "sh", *web["command"]]
        return self.up(web, *flags, **backends)

    @contextmanager
    def visit(self, path="/"):
        """A site counts as visited from its first report."""
        host, address = self.manager.host, self.manager.address
        usage = filtered("/shoal/usage", service=[f"{self.name}_web"])
        with Traffic(
            host, [address], port=80, target=path, pause=1, host_name=f"{self.name}.test"
        ) as traffic:
            wait_until(
                lambda: any(row["Requests"] for row in self.manager.get(usage)["Requests"]),
                what="the visitors are reported",
                every=0.5,
            )
            yield traffic

    @property
    def status(self):
        return self.manager.get(f"/shoal/stacks/{self.name}/deployments/current")

    @property
    def states(self):
        return [row["State"] for row in reversed(self.manager.get(f"/shoal/stacks/{self.name}/deployments"))]


def wait_for_body(traffic, body, count=8):
    start = len(traffic.samples)
    wait_until(
        lambda: [item.failed or item.body for item in traffic.samples[start:][-count:]] == [body] * count,
        what=f"visitors get {body}",
    )


def undo_dead_release(project):
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        with fails_with("5xx"):
            project.release("two", 500, "--rollback-on-failure")
        wait_until(lambda: project.states[1:] == ["failed", "successful"], what="the rollback", every=1)
        wait_for_body(traffic, "one")


def keep_reserve_of_dead_release(project):
    (reserve,) = project.manager.tasks(f"{project.name}_web")
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        with fails_with("5xx"):
            project.release("two", 500, has_reserve=True)
        end = time.monotonic() + PROBATION_PERIOD + 10
        wait_until(lambda: project.states[1:] == ["failed"], what="the verdict", every=1)
        time.sleep(max(0, end - time.monotonic()))
        project.run("rollback")
        wait_for_body(traffic, "one", count=2)
    assert [task["ID"] for task in project.manager.tasks(f"{project.name}_web")] == [reserve["ID"]]


def skip_crashing_release(project):
    """Both releases exit 12 s after each start, and the second comes when the first one answers again."""
    with project.visit() as traffic:
        project.release("two", 200, lifetime=12)
        (first,) = project.manager.tasks(f"{project.name}_web")
        wait_until(
            lambda: {task["ID"] for task in project.manager.tasks(f"{project.name}_web")} - {first["ID"]},
            what="the release is restarted",
        )
        wait_for_body(traffic, "two", count=1)
        with suppress(CommandFailed):
            project.release("three", 200, lifetime=12)
        assert "revision 1" in project.run("rollback", "--dry-run")
        project.run("rollback")
        wait_for_body(traffic, "one", count=2)


def stop_old_consumer(project):
    """Each version also takes jobs from a queue, and marks them with its name."""
    jobs = {"command": ["nc", "-ll", "-p", "80", "-e", "sh", "-c", QUEUE.replace("$", "$$")]}

    def release(version):
        web = {
            "command": ["sh", "-c", CONSUMER.replace("$", "$$")],
            "environment": {"VERSION": version},
            "stop_grace_period": "10s",
            "x-shoal": {"web": {"routes": f"{project.name}.test=80", "plain": True}},
        }
        return project.up(web, jobs=jobs)

    def process(*names):
        """Queue the jobs, and return the versions that took them."""
        project.run("exec", "-T", "jobs", "sh", "-c", f"cd /tmp; rm -f *; touch {'.job '.join(names)}.job")

        def list_takers():
            takers = {
                name.partition(".")[2] for name in project.run("exec", "-T", "jobs", "ls", "/tmp").split()
            }
            return "job" not in takers and takers

        return wait_until(list_takers, what="the queue is empty", every=1, seconds=30)

    release("old")
    assert process("first") == {"old"}
    assert "reserve" not in release("new") + project.run("history")
    assert process(*(f"later{number}" for number in range(20))) == {"new"}
    project.run("down")


def restart_at_once(project):
    """The container logs the host's uptime when it starts and exits. Load can delay any single restart."""
    command = "cut -d' ' -f1 /proc/uptime; sleep 11; cut -d' ' -f1 /proc/uptime; exit 1"
    project.up({"command": ["sh", "-c", command], "restart": "always"})

    def has_restarted_at_once():
        times = sorted(map(float, re.findall(r"(?m)^\d+\.\d+$", project.run("logs", "--no-log-prefix"))))
        return any(later - earlier < 5 for earlier, later in pairwise(times))

    wait_until(has_restarted_at_once, what="a restart takes less than 5 s", every=2, seconds=120)
    project.run("down")


def report_degraded_worker(project):
    """The worker runs for longer than `up` watches it."""
    worker = {"command": ["sh", "-c", "sleep 14; exit 1"], "restart": "always"}
    web = {"command": ["sleep", "9999"]}
    project.up(web, worker=worker)
    wait_until(
        lambda: "degraded" in {row["State"] for row in project.status["Services"]},
        what="the worker is degraded",
        every=1,
        seconds=120,
    )
    with fails_with(f"{project.name}_worker", "not healthy"):
        project.up(web, worker=worker)
    project.up(web | {"environment": {"A": "1"}}, "web", worker=worker)


def report_dead_release(project):
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        with fails_with("5xx"):
            project.release("two", 500)
        wait_until(lambda: project.states[1:] == ["failed"], what="the verdict", every=1)
        with fails_with("5xx"):
            project.run("restart")
        assert "is live" in project.run("rollback")
        wait_for_body(traffic, "one")
        assert "revision 1" in project.run("rollback", "--dry-run")
        with fails_with("5xx"):
            project.run("rollback", "--to", "2")


def assert_stays(project):
    wait_until(lambda: not project.status["Probation"], what="the probation ends", every=2, seconds=200)
    assert [project.status[key] for key in ("Revision", "State", "Code")] == [2, "successful", ""]


def keep_despite_a_scanner(project):
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
    project.release("two", 200, "--rollback-on-failure")
    with project.visit("/.env"):
        assert_stays(project)


def keep_in_maintenance_mode(project):
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        project.run("exec", "-T", "web", "touch", "/maintenance")
        wait_until(lambda: traffic.samples[-1].failed, what="the maintenance begins")
        project.release("two", 503, "--rollback-on-failure")
        assert_stays(project)


def keep_during_an_outage(project):
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        project.release("two", 200, "--rollback-on-failure")
        wait_for_body(traffic, "two")
        project.run("exec", "-T", "web", "touch", "/outage")
        wait_until(lambda: project.status["Code"], what="the outage is recorded", every=1)
        time.sleep(PROBATION_PERIOD)
        assert (project.states, project.status["Code"]) == (["successful"] * 2, "site_down")
        assert "degraded" in project.run("history")
        with fails_with("5xx"):
            project.release("two", 200)


def release_with_slow_backend(project, seconds):
    api = {"command": ["sh", "-c", f"sleep {seconds}; nc -ll -p 80 -e true"]}
    project.release("two", 200, "--rollback-on-failure", api=api)


def succeed_once_a_backend_has_started(project):
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        release_with_slow_backend(project, 35)
        last = traffic.samples[-1]
        assert (last.failed or last.body) == "two"
        assert_stays(project)


def keep_while_a_backend_starts(project):
    """The site fails for longer than `up` waits, so the command fails, but the release stays."""
    with project.visit() as traffic:
        wait_for_body(traffic, "one")
        with fails_with("may still be rolled back"):
            release_with_slow_backend(project, 100)
        wait_for_body(traffic, "two")
        wait_until(lambda: not project.status["Code"], what="the suspicion ends", every=1)
        assert_stays(project)


def run_side_by_side(manager, directory, *scenarios):
    def run(scenario):
        project = Project(manager, directory, scenario.__name__.replace("_", "-"))
        project.release("one", 200)
        scenario(project)

    run_parallel(run, scenarios)


def test_bad_releases_keep_the_way_back(manager, tmp_path):
    scenarios = (undo_dead_release, keep_reserve_of_dead_release, skip_crashing_release, restart_at_once)
    run_side_by_side(manager, tmp_path, *scenarios, stop_old_consumer)


@pytest.mark.soak
def test_command_waits_for_the_verdict_through_a_restart_of_the_daemon(manager, tmp_path):
    project = Project(manager, tmp_path, "restarted")
    project.release("one", 200)
    with project.visit() as traffic, ThreadPoolExecutor(1) as pool:
        wait_for_body(traffic, "one", count=16)
        release = pool.submit(project.release, "two", 500, "--rollback-on-failure")
        wait_until(lambda: project.states[1:] == ["successful"], what="the release is deployed")
        manager.kill()
        manager.start()
        with pytest.raises(CommandFailed, match="5xx") as failure:
            release.result()
        assert failure.value.status == 2
        wait_until(lambda: project.states[1:] == ["failed", "successful"], what="the rollback", every=1)
        wait_for_body(traffic, "one", count=2)


@pytest.mark.soak
def test_failing_requests_are_reported_and_blamed_only_on_evidence(manager, tmp_path):
    good = (
        keep_despite_a_scanner,
        keep_in_maintenance_mode,
        keep_during_an_outage,
        keep_while_a_backend_starts,
        succeed_once_a_backend_has_started,
    )
    run_side_by_side(manager, tmp_path, report_dead_release, report_degraded_worker, *good)


def test_up_ends_the_backoff_of_a_crash_loop_that_was_fixed(manager, tmp_path):
    project = Project(manager, tmp_path, "loop")
    script = project.directory / "conf/run.sh"
    script.parent.mkdir()
    script.write_text("exit 1")
    web = {"command": "sh /conf/run.sh", "restart": "always", "volumes": ["./conf:/conf"]}
    with suppress(CommandFailed):
        project.up(web)
    wait_until(lambda: manager.problems("crash_loop"), what="the crash loop is reported", every=1)
    script.write_text("touch /fixed; exec sleep 9999")
    project.up(web)
    project.run("exec", "-T", "web", "cat", "/fixed")
    assert project.states[-1] == "successful"
