"""Whatever else happens during a bad release, its command fails, and no rollback chooses its version.

Each row interferes with `up --rollback-on-failure` once visitors reach the new version, or it has had time to
start. A sample covers each row and each kind of bad release, and --nightly adds the rest. The cells of a row
run concurrently, and share an interference that affects a whole node.
"""

import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from integration.rollouts.observer import HEADERS, get_propagation_time
from integration.rollouts.releases import IMAGE, NETWORKS, RELEASES, TASK_SEPARATOR, Release, Version
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed, output, run
from testkit.forked_cli import shoal
from testkit.images import saved_image
from testkit.netlab import Host, engine_skip_reason
from testkit.registry import push, serve_registry
from testkit.sampling import sample_table
from testkit.traffic import Traffic
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(3600)]

OUTAGE_SECONDS = 30
"""Longer than it takes a site without reports to look idle."""
DEADLINE_SECONDS = 60
START_SECONDS = 8
STEADY_SECONDS = 20
"""A site has steady visitors once three reports have had requests."""


def respond_with(status: int) -> Release:
    return Release(f"sed -i s/status=200/status={status}/ /tmp/respond; {Release().script}")


# A missing image is rejected before there is a release.
BAD = {name: release for name, release in RELEASES.items() if not release.works and name != "missing_image"}
BAD |= {"responds_500": respond_with(500), "responds_503": respond_with(503)}
ALWAYS_READY = ("hangs", "responds_500", "responds_503")
"""Only their requests show the failure, which also fails the command of anyone who deploys meanwhile."""
NEVER_UNDONE = ("hangs", "responds_503")
"""These fail their command, but only a user rolls them back."""


class Project:
    """One cell's application, which has a web service and a worker that uses the stored variable KEY."""

    def __init__(self, cluster: Cluster, name: str, kind: str) -> None:
        self.name, self.kind, self.release = name, kind, BAD[kind]
        self.manager = cluster.daemons[max(name for name in cluster.daemons if name.startswith("m"))]
        self.directory = cluster.folder / name
        self.directory.mkdir()
        self.old = Version(name, 1, self.release.repair())
        self.new = Version(name, 2, self.release, DEADLINE_SECONDS if self.release.stalls else 0)
        self.log: list[str] = []

    def write(self, version: Version, **variables: str) -> None:
        file = json.loads(version.render_file(is_project=True))
        environment = {"KEY": "${KEY}", **variables}
        worker = {"image": IMAGE, "command": ["sleep", "9999"], "init": True, "environment": environment}
        file["services"]["worker"] = worker
        (self.directory / "compose.yaml").write_text(json.dumps(file))

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[bytes]:
        env = {**os.environ, "HOME": str(self.directory)}
        done = shoal("-H", self.manager.url, *arguments, env=env, cwd=self.directory, timeout=900)
        lines = (done.stdout + done.stderr).decode().splitlines()
        self.log += [f"$ shoal {' '.join(arguments)} (exit code {done.returncode})", *lines[-4:]]
        return done

    def run(self, *arguments: str) -> str:
        return output(self.attempt(*arguments))

    def list_revisions(self) -> list[dict[str, Any]]:
        return list(self.manager.get(f"/shoal/stacks/{self.name}/deployments"))

    def deploy_as_colleague(self, *arguments: str) -> None:
        code = self.attempt(*arguments).returncode
        assert code == 2 if self.kind in ALWAYS_READY else code in (0, 2)


# -- rows ----------------------------------------------------------------------------------------------------
def restart_manager(cluster: Cluster) -> None:
    cluster.daemons["m1"].kill()
    time.sleep(5)
    cluster.daemons["m1"].start()


def restart_ingress_node(cluster: Cluster) -> None:
    cluster.daemons["w1"].stop()
    time.sleep(OUTAGE_SECONDS)
    cluster.daemons["w1"].start()


def change_leader(cluster: Cluster) -> None:
    (leader := cluster.leader()).kill()
    wait_until(lambda: cluster.leader() is not leader, what="another manager leads", every=1)
    leader.start()


def get_state_disk(cluster: Cluster) -> Path:
    return cluster.folder / "m1" / "data" / "swarm"


def fill_disk(cluster: Cluster) -> None:
    with suppress(OSError), (ballast := get_state_disk(cluster) / "ballast").open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 16))
    # The log allocates its space ahead, so it takes further writes to exhaust it.
    manager, label = cluster.daemons["m1"], "x" * 100_000
    for number in range(1000):
        if shoal("-H", manager.url, "node", "update", f"--label-add=a={number}{label}", "m1").returncode:
            break
    else:
        raise AssertionError("the manager kept writing to its full disk")
    time.sleep(OUTAGE_SECONDS)
    ballast.unlink()


def scale(project: Project) -> None:
    project.run("service", "scale", "--detach", f"{project.name}_worker=2")


def apply_variable(project: Project) -> None:
    project.run("project", "env", "set", "KEY=two")
    project.deploy_as_colleague("project", "env", "apply")


def deploy_worker(project: Project) -> None:
    project.write(project.new, MORE="1")
    project.deploy_as_colleague("up", "-d", "worker")


class Row(NamedTuple):
    on_cluster: Callable[[Cluster], None] = lambda _: None
    on_project: Callable[[Project], None] = lambda _: None
    change: str = ""
    """The part of the worker's spec that an automatic rollback must keep."""
    managers: int = 1


ROWS = {
    "manager_restart": Row(restart_manager),
    "ingress_restart": Row(restart_ingress_node),
    "full_disk": Row(fill_disk),
    "scale": Row(on_project=scale, change='"Replicas": 2'),
    "env_apply": Row(on_project=apply_variable, change="KEY=two"),
    "deployment": Row(on_project=deploy_worker, change="MORE=1"),
    "leader_change": Row(change_leader, managers=3),
}
CELLS = [(row, kind) for row in ROWS for kind in BAD]
SAMPLE = sample_table(CELLS, per_row=2) | {(row, "responds_500") for row in ROWS}


# -- cells ---------------------------------------------------------------------------------------------------
@contextmanager
def start_cluster(managers: int) -> Iterator[tuple[Cluster, Host]]:
    """Yield a cluster whose worker gets the requests, and a host outside it."""
    with ExitStack() as cleanup:
        directory = Path(tempfile.mkdtemp(prefix="interference-"))
        cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        cluster = cleanup.enter_context(Cluster(f"noise{managers}", directory))  # which also unmounts
        (disk := get_state_disk(cluster)).mkdir(parents=True)
        run(("mount", "-t", "tmpfs", "-o", "size=128m,mode=700", "shoal-state", str(disk)))
        manager = cluster.bring_up(managers=managers, workers=1)
        hosts = [daemon.host for daemon in cluster.daemons.values()]
        cleanup.enter_context(serve_registry(hosts, directory / "registry"))
        push(manager.host, saved_image(directory, "app", {"Env": ["PATH=/bin"]}), "app:1")
        for network in NETWORKS:
            manager.shoal("network", "create", "--driver", "overlay", network)
        yield cluster, cluster.client()


def list_responses(traffic: Traffic, start: float, end: float = inf) -> list[str]:
    """Return the versions that responded, and "" for each failure."""
    return [sample.body.partition(TASK_SEPARATOR)[0] for sample in sorted(traffic.between(start, end))]


def wait_for_version(traffic: Traffic, version: Version, seconds: float) -> None:
    start = time.monotonic()
    wait_until(
        lambda: list_responses(traffic, start)[-20:] == [version.response] * 20,
        what=f"visitors get {version.response}",
        seconds=seconds,
        every=1,
    )


def check_release(
    project: Project, traffic: Traffic, row: Row, barriers: Sequence[threading.Barrier]
) -> None:
    def release() -> tuple[int, float]:
        return project.attempt("up", "-d", "--rollback-on-failure").returncode, time.monotonic()

    wait_for_version(traffic, project.old, 120)
    time.sleep(STEADY_SECONDS)
    project.write(project.new)
    barriers[0].wait()
    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(release)
        wait_until(lambda: len(project.list_revisions()) > 1, what="the release is committed", every=0.2)
        start = time.monotonic()
        while {*list_responses(traffic, start)} <= {project.old.response}:
            if time.monotonic() > start + START_SECONDS:
                break
            time.sleep(0.2)
        barriers[1].wait()
        row.on_project(project)
        code, ended_at = command.result()
    if code != 2:
        # A task's failure takes a few seconds to reach the command.
        seen = list_responses(traffic, start, ended_at - 3 - get_propagation_time())
        assert (code, project.release.serves_briefly, "" in seen) == (0, True, False)
    if project.kind in NEVER_UNDONE:
        project.run("rollback", "--yes")
    wait_until(
        lambda: any(
            item["RolledBackTo"] or item["Outcome"] == "rolled back" for item in project.list_revisions()
        ),
        what="the release is undone",
        seconds=300,
        every=2,
    )
    wait_for_version(traffic, project.old, 120)
    if project.kind not in NEVER_UNDONE:
        assert row.change in json.dumps(project.manager.get(f"/services/{project.name}_worker")["Spec"])
    assert {item["RolledBackTo"] for item in project.list_revisions()} <= {0, 1}
    # Even a second rollback must not return to a revision that has the release.
    project.attempt("rollback", "--yes")
    start = time.monotonic()
    time.sleep(scale_for_load(2))
    assert {*list_responses(traffic, start)} == {project.old.response}


def run_row(cluster: Cluster, client: Host, name: str, kinds: Sequence[str]) -> dict[str, str]:
    """Return what went wrong for each kind of release, or ""."""
    row = ROWS[name]
    start = threading.Barrier(len(kinds))
    interference = threading.Barrier(len(kinds), action=lambda: row.on_cluster(cluster))

    def run_cell(kind: str) -> str:
        project = Project(cluster, f"{name}-{kind}".replace("_", "-"), kind)
        hangs = project.release.hangs
        traffic = Traffic(
            client,
            [cluster.daemons["w1"].address],
            port=80,
            host_name=project.old.hostname,
            headers=HEADERS,
            keep_alive_clients=0,
            one_shot_clients=10 if hangs else 2,
            pause=1.5 if hangs else 0.5,
        )
        try:
            project.write(project.old)
            project.run("project", "env", "set", "KEY=one")
            project.run("up", "-d")
            with traffic:
                check_release(project, traffic, row, (start, interference))
        except (AssertionError, OSError, RuntimeError, CommandFailed) as error:
            start.abort()
            interference.abort()
            project.attempt("project", "history")
            return "\n".join((repr(error), *project.log))
        finally:
            print(project.name, *project.log, sep="\n  ")
            project.attempt("stack", "rm", project.name)
        return ""

    with ThreadPoolExecutor(len(kinds)) as pool:
        return dict(zip(kinds, pool.map(run_cell, kinds), strict=True))


@pytest.fixture(scope="module")
def run_once(request):
    """Yield a function that runs the selected cells of a row when it is first asked for one of them."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    selected = [item.callspec.params for item in request.session.items if item.path == request.path]
    results, clusters = {}, {}
    with ExitStack() as cleanup:

        def get_results(name):
            if (managers := ROWS[name].managers) not in clusters:
                cleanup.close()
                clusters.clear()
                clusters[managers] = cleanup.enter_context(start_cluster(managers))
            if name not in results:
                kinds = [params["kind"] for params in selected if params["row"] == name]
                results[name] = run_row(*clusters[managers], name, kinds)
            return results[name]

        yield get_results


@pytest.mark.parametrize(
    ("row", "kind"),
    [pytest.param(*cell, marks=() if cell in SAMPLE else pytest.mark.nightly) for cell in CELLS],
)
def test_bad_release_fails_and_is_no_way_back(run_once, row, kind):
    if fault := run_once(row)[kind]:
        pytest.fail(fault, pytrace=False)
