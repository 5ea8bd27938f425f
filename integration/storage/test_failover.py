"""A volume never has two writers, and `status` explains a failover that is withheld.

Each writer appends its acknowledged records to one ledger outside the volume, so an overlap is visible there.
"""

import os
import shlex
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path

import pytest

from integration.faults.rig import IMAGE, QUICK, state_of
from testkit import node_disk
from testkit.assertions import mentions
from testkit.cluster_rig import SHOALD, Cluster, Daemon
from testkit.engine_choice import is_containerd, skip_without_dockerd
from testkit.leftovers import find_processes
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(1800)]
STOPS = ("--on-disconnect", "stop")
VOLUME = ("--mount", "type=volume,source=data,target=/data,volume-label=io.shoal.sticky=true")
WRITER = """
while true; do n=$((n + 1)); echo $NODE-$n >> /data/log && echo $NODE-$n >> /ledger/acks; usleep 200000; done
"""


class Rig:
    """Three managers, and a service `db` that starts on a node of the test's choice."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        # The test talks to `admin`. `primary` has the volume, and `standby` its replica.
        self.admin, self.primary, self.standby = cluster.daemons.values()

    def create(self, *flags: str) -> None:
        (self.directory / "ledger").mkdir()
        pinned = f"node.hostname=={self.primary.name}"
        self.admin.shoal(
            *("service", "create", "--name", "db", *QUICK, "--constraint", pinned, *flags),
            *("--mount", f"type=bind,source={self.directory}/ledger,target=/ledger"),
            *("--env", "NODE={{.Node.Hostname}}", IMAGE, "sh", "-c", WRITER),
        )
        wait_until(self.acks, what="the first write is acknowledged")
        self.update("--constraint-rm", pinned)

    def update(self, *flags: str) -> None:
        self.admin.shoal("service", "update", "--detach", *flags, "db")

    def replicate(self, take_over: str = "1m") -> None:
        flags = ("--every", "1m", "--failover-after", take_over, "--node", self.standby.name)
        self.admin.shoal("volume", "replicate", *flags, "data")

    def partition(self) -> None:
        self.cluster.lab.unplug(self.primary.name)
        self.wait_down()

    def wait_down(self) -> None:
        wait_until(lambda: state_of(self.admin, self.primary.name) == "down", what="the node is down")

    def restart_leader(self) -> None:
        leader = self.cluster.leader([self.admin, self.standby])
        leader.kill()
        leader.start()
        self.cluster.leader([self.admin, self.standby])

    def acks(self) -> list[str]:
        return (self.directory / "ledger" / "acks").read_text().split()

    def writers(self) -> list[str]:
        """Return the nodes in the order in which they wrote. One appears twice if writers overlapped."""
        return [node for node, _ in groupby(ack.partition("-")[0] for ack in self.acks())]

    def assert_failed_over(self) -> None:
        def new_writes() -> int:
            return sum(ack.startswith(self.standby.name) for ack in self.acks())

        wait_until(lambda: new_writes() >= 15, what="the standby writes", seconds=240)
        assert self.writers() == [self.primary.name, self.standby.name]

    def problem(self, code: str, text: str = "") -> dict:
        """Wait until the volume has a problem with this code that contains `text`."""

        def find() -> dict | None:
            problems = self.admin.problems(code)
            return next((each for each in problems if each["IDs"] == ["data"] and text in str(each)), None)

        return wait_until(find, what=f"status reports {code} {text}", seconds=180)

    def run_remedy(self, problem: dict, *flags: str) -> None:
        program, *arguments = shlex.split(problem["Cure"]["Command"])
        assert program == "shoal"
        self.admin.shoal(*arguments[:2], *flags, *arguments[2:])

    def watchdog(self) -> int:
        (pid,) = find_processes(self.primary.folder / "run" / "fencing")
        return pid


@pytest.fixture
def rig(archive: Path, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Rig]:
    directory = Path(tempfile.mkdtemp(prefix="fo-"))
    program = SHOALD
    if getattr(request, "param", "") == "own disks":
        skip_without_dockerd()  # The rig's containerd does not share the daemon's mount namespace.
        program = node_disk.program(tmp_path / "srv", tmp_path / "disks")
    with Cluster("fover", directory, network="10.63.0", program=program) as cluster:
        cluster.bring_up(managers=3, workers=0, archive=archive, image=IMAGE).set_down_after("9s")
        yield Rig(cluster, tmp_path)
    shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def hung_engine(daemon: Daemon) -> Iterator[None]:
    def send(number: int) -> None:
        if is_containerd():
            daemon._containerd.signal(number)
        else:
            os.kill(daemon.engine_pid, number)

    send(signal.SIGSTOP)
    try:
        yield
    finally:
        send(signal.SIGCONT)


def test_an_option_that_the_node_never_received_does_not_allow_a_failover(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS)
    rig.replicate()
    rig.update("--on-disconnect", "keep")
    advice = rig.problem("volume_failover_not_ready", "shoal service update --on-disconnect stop")
    leases = rig.primary.folder / "run" / "fencing" / "leases.json"
    wait_until(lambda: not find_processes(leases.parent), what="the node has given up its lease")

    rig.partition()
    rig.run_remedy(advice, "--detach")  # Otherwise it waits for the task, whose node is down.
    rig.restart_leader()
    written = len(rig.acks())
    wait_until(lambda: len(rig.acks()) > written + 450, what="90 s of writes", seconds=240)
    assert rig.writers() == [rig.primary.name]

    problem = rig.problem("volume_primary_lost", "--on-disconnect stop")
    assert mentions(problem["Meanwhile"], rig.standby.name, "replica")
    assert problem["Details"]["PrimaryMayWrite"]
    assert "powered off" in problem["Cure"]["Text"]
    rig.primary.destroy()
    rig.run_remedy(problem)
    rig.assert_failed_over()


@pytest.mark.parametrize("fault", ["engine", "engine and watchdog", "engine and daemon", "dead daemon"])
def test_a_partitioned_node_stops_its_writer_although_processes_hang(rig: Rig, fault: str) -> None:
    if fault == "engine":  # The leader renews its own leases, and has to notice that it is deposed.
        rig.primary = rig.cluster.leader()
        rig.admin, rig.standby = (each for each in rig.cluster.daemons.values() if each is not rig.primary)
    rig.create(*VOLUME, *STOPS)
    rig.replicate()
    with hung_engine(rig.primary):
        if fault == "engine and watchdog":
            os.kill(rig.watchdog(), signal.SIGSTOP)
        elif fault == "engine and daemon":
            rig.primary.pause()
        elif fault == "dead daemon":
            rig.primary.kill()
        rig.partition()
        rig.assert_failed_over()

    if rig.primary.is_up:
        rig.primary.resume()
    else:
        rig.primary.start()
    rig.cluster.lab.plug(rig.primary.name)
    rig.problem("volume_stale_copy")
    rig.assert_failed_over()


def test_a_restart_of_the_daemon_or_the_watchdog_does_not_stop_the_writer(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS)
    (task,) = rig.admin.wait_running("db", 1)
    watchdog = rig.watchdog()
    os.kill(watchdog, signal.SIGKILL)
    wait_until(lambda: rig.watchdog() != watchdog, what="another watchdog runs")

    rig.primary.stop()
    time.sleep(30)  # longer than the fence timeout of 21 s, and shorter than the announced absence
    rig.primary.start()
    written = len(rig.acks())
    wait_until(lambda: len(rig.acks()) > written + 150, what="30 s of writes")
    assert [each["ID"] for each in rig.admin.tasks("db")] == [task["ID"]]


def test_a_host_that_responds_without_its_daemon_is_left_to_the_user(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS)
    rig.replicate()
    rig.primary.kill()
    rig.run_remedy(rig.problem("volume_primary_lost", "still responds"))
    rig.assert_failed_over()


def test_a_hook_a_move_and_a_new_leader_do_not_prevent_a_failover(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS, "--pre-start", "true")
    rig.replicate()
    assert rig.admin.get("/shoal/status")["Troubles"] == []
    rig.cluster.lab.unplug(rig.primary.name)
    rig.admin.shoal("volume", "move", "--detach", "data", rig.admin.name)  # refused once the node is down
    rig.wait_down()
    rig.problem("volume_primary_lost", "failover will start after")
    rig.restart_leader()
    rig.assert_failed_over()


def test_a_volume_fails_over_from_a_host_that_was_shut_down(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS)
    rig.replicate()
    os.kill(rig.primary.pid, signal.SIGPWR)
    wait_until(lambda: not rig.primary.is_up, what="the daemon has exited")
    rig.partition()
    rig.assert_failed_over()


def test_a_new_leader_continues_a_long_delay(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS)
    rig.replicate("8m")
    rig.partition()
    time.sleep(400)  # By now the replica is more than 5 minutes overdue, but it was recent at the loss.
    rig.restart_leader()
    rig.assert_failed_over()


@pytest.mark.parametrize("rig", ["own disks"], indirect=True)
def test_a_migration_runs_where_the_directory_has_moved(rig: Rig) -> None:
    path, disks = f"{rig.directory}/srv/db", rig.directory / "disks"
    (disks / rig.primary.name / "db").mkdir()
    rig.create("--mount", f"type=bind,source={path},target=/data", "--sticky-path", path)
    migrate = ("--pre-start", "sh -c 'echo $V >> /data/schema'")
    rig.admin.shoal("service", "update", "--env-add", "V=2", *migrate, "db")
    rig.admin.shoal("volume", "move", path, rig.standby.name)
    rig.admin.shoal("service", "update", "--env-add", "V=3", "db")

    assert (disks / rig.standby.name / "db" / "schema").read_text().split() == ["2", "3"]
    assert (disks / rig.primary.name / "db" / "schema").read_text().split() == ["2"]
    assert set(rig.acks()) <= set((disks / rig.standby.name / "db" / "log").read_text().split())


def test_the_remedy_for_a_scheduled_job_is_accepted_and_a_sidecar_needs_none(rig: Rig) -> None:
    rig.create(*VOLUME, *STOPS)
    rig.replicate()
    create = ("service", "create", "--detach", "--no-resolve-image", *VOLUME)
    rig.admin.shoal(*create, "--name", "sidecar", "--sidecar-of", "db", IMAGE, "sleep", "9999")
    rig.admin.wait_running("sidecar", 1)
    job = ("--mode", "replicated-job", "--restart-delay", "1s", "--schedule", "* * * * *")
    rig.admin.shoal(*create, "--name", "vacuum", *job, IMAGE, "true")
    rig.run_remedy(rig.problem("volume_failover_not_ready", "shoal service update --on-disconnect stop"))
    wait_until(
        lambda: any(task["Status"]["State"] == "complete" for task in rig.admin.get("/tasks")),
        what="the run without the option is over",
    )
    assert rig.admin.get("/shoal/status")["Troubles"] == []
    rig.partition()
    rig.assert_failed_over()


def test_a_restart_announcement_survives_a_leader_change(rig: Rig) -> None:
    leader = rig.cluster.leader()
    stopping, other = (each for each in rig.cluster.daemons.values() if each is not leader)
    wait_until(lambda: state_of(other, stopping.name) == "ready", what="the node has a session")
    leader.pause()
    stopping.stop()
    leader.resume()
    wait_until(lambda: state_of(other, stopping.name) != "ready", what="the node is missed")
    assert state_of(other, stopping.name) == "disconnected"
