"""What can happen to a good release during its probation, through no fault of its own.

Each row adapts the Compose file of a small application, and then disturbs all its copies at the same time.
"""

import time
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest

from integration.rollouts.sites import BASE, CONTROL, Site, Topology, run_on_all
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from testkit.cluster_rig import Cluster
from testkit.commands import CommandFailed
from testkit.waits import wait_until

OUTAGE_SECONDS = 40
"""Longer than it takes to notice a failure and to confirm it."""
_SLOW_START = "sleep 12"
"""Longer than requests wait for a replacement, so that visitors notice a restart."""
File = dict[str, Any]


class Disturbance:
    topology = Topology()
    """Rows with the default share a cluster. Each of the others has its own."""
    jitter: float | None = None
    """The seconds by which two identical outages can differ on an idle machine. None if there is no outage."""
    orders: tuple[str, ...] = ("start-first", "stop-first")
    includes_rollout = False
    """Requests count from the start of the rollout, instead of its end."""
    fails_command = False
    """Visitors get errors while `up` waits, so it exits with 2, although the release stays."""

    def __init__(self, cluster: Cluster, sites: list[Site]) -> None:
        self.cluster, self.sites = cluster, sites

    def prepare(self) -> None:
        pass

    def adapt(self, file: File, site: Site, version: int) -> None:
        pass

    def disturb(self) -> None:
        pass

    def deploy(self, version: int) -> None:
        def deploy_site(site: Site) -> None:
            self.adapt(file := site.build_file(version), site, version)
            fails = self.fails_command and version > 1 and site.variant != CONTROL
            with pytest.raises(CommandFailed, match="exited 2") if fails else nullcontext():
                site.deploy(file, is_release=version > 1)

        run_on_all(deploy_site, self.sites)

    def signal(self, service: str, seconds: float = OUTAGE_SECONDS) -> None:
        """Keep /tmp/signal in the service's containers for the length of an outage.

        A shared mount would pin the service, which turns the web defaults off.
        """
        paths = [
            Path(f"/proc/{site.inspect_container(service)['PID']}/root/tmp/signal") for site in self.sites
        ]
        for path in paths:
            path.touch()
        time.sleep(seconds)
        for path in paths:
            path.unlink(missing_ok=True)


def _prepend(file: File, script: str) -> None:
    command = file["services"]["web"]["command"]
    command[-1] = f"{script.replace('$', '$$')}\n{command[-1]}"


# -- operators and hosts -------------------------------------------------------------------------------------
class ManualRestart(Disturbance):
    """`docker restart` twice, far enough apart to resemble a crash loop."""

    jitter = 4

    def adapt(self, file: File, site: Site, version: int) -> None:
        _prepend(file, _SLOW_START)

    def disturb(self) -> None:
        def restart(site: Site) -> None:
            assert site.manager.host_engine is not None
            container = site.inspect_container("web")["ContainerID"]
            with suppress(RuntimeError):  # the node may replace the task before a slow engine starts it again
                site.manager.host_engine.docker("restart", container)

        run_on_all(restart, self.sites)
        time.sleep(25)
        run_on_all(restart, self.sites)


class EngineRestart(Disturbance):
    topology = Topology("restart")
    jitter: float | None = 4

    def adapt(self, file: File, site: Site, version: int) -> None:
        _prepend(file, _SLOW_START)

    def disturb(self) -> None:
        engine = self.sites[0].manager.host_engine
        assert engine is not None
        engine.restart()
        time.sleep(25)
        engine.restart()


class LiveRestore(EngineRestart):
    topology = Topology("live", has_live_restore=True)
    jitter = None


class LeaderChange(Disturbance):
    """The leader's daemon is killed. Visitors and tasks are on another manager."""

    topology = Topology("leader", managers=3, entry="m3")

    def adapt(self, file: File, site: Site, version: int) -> None:
        file["services"]["web"]["deploy"]["placement"] = {"constraints": ["node.hostname==m3"]}

    def disturb(self) -> None:
        (leader := self.cluster.leader()).kill()
        wait_until(lambda: self.cluster.leader() is not leader, what="another manager leads", every=1)
        leader.start()


# -- the application's own behavior --------------------------------------------------------------------------
class ClosedSecondPort(Disturbance):
    """A published port closes, as that of a JVM does while a debugger is attached."""

    def adapt(self, file: File, site: Site, version: int) -> None:
        file["services"]["web"]["ports"] = [f"{5005 + self.sites.index(site)}:5005"]
        file["services"]["web"]["x-shoal"]["readiness"] = {"tcp": 80}  # the user's own check keeps passing
        _prepend(
            file,
            "while :; do httpd -f -p 5005 & until [ -e /tmp/signal ]; do sleep 1; done; kill $!;"
            " while [ -e /tmp/signal ]; do sleep 1; done; done &",
        )

    def disturb(self) -> None:
        time.sleep(5)  # the port has to count as served
        self.signal("web")


class Maintenance(Disturbance):
    """The release answers its first requests with 503, until the operator ends the maintenance."""

    jitter, fails_command = 0, True

    def adapt(self, file: File, site: Site, version: int) -> None:
        if version > 1:
            file["services"]["web"]["environment"] |= {"WORK": "test ! -e /tmp/signal", "ERROR": "503"}
            _prepend(file, "touch /tmp/signal")

    def disturb(self) -> None:
        self.signal("web", seconds=10)  # it has already lasted as long as `up` waits


class PollingWorker(Disturbance):
    """In both versions, a worker exits when its queue is empty, and is restarted."""

    def adapt(self, file: File, site: Site, version: int) -> None:
        worker = {"command": ["sleep", "7"], "environment": {"VERSION": str(version)}}
        file["services"]["mailer"] = BASE | worker

    def prepare(self) -> None:
        self.deploy(1)
        time.sleep(20)  # the first version shows its habit


# -- dependencies --------------------------------------------------------------------------------------------
_API = BASE | {"command": ["sh", "-c", "echo ok >/tmp/index.html; exec httpd -f -h /tmp"]}


def _call_api(file: File, host: str) -> None:
    """Make each request, and the user's own readiness check, depend on another service."""
    web, call = file["services"]["web"], f"timeout 2 wget -q -O /dev/null http://{host}/"
    web["environment"]["WORK"] = call
    web["x-shoal"]["readiness"] = {"cmd": call, "interval": "3s", "timeout": "10s"}


class DependencyOutage(Disturbance):
    jitter = 7  # the checks of both services run at their own times

    def prepare(self) -> None:
        self.deploy(1)
        time.sleep(PROBATION_PERIOD)  # otherwise the dependency is itself a new release that fails

    def adapt(self, file: File, site: Site, version: int) -> None:
        check = {"cmd": "test ! -e /tmp/signal", "interval": "3s", "timeout": "10s", "retries": 1}
        web = file["services"]["web"]
        file["services"]["api"] = _API | {"x-shoal": {"readiness": check}}
        web["depends_on"] = ["api"]
        _call_api(file, "api")

    def disturb(self) -> None:
        self.signal("api")


class UndeclaredOutage(Disturbance):
    """The dependency is a stateless service of another project, so only a reserve can show the outage."""

    jitter = 4
    orders = ("start-first",)

    def prepare(self) -> None:
        first = self.sites[0]
        first.run("network", "create", "--driver", "overlay", "auth")
        auth = first._replace(name="auth")
        auth.deploy({"services": {"api": _API}, "networks": {"default": {"name": "auth", "external": True}}})

    def adapt(self, file: File, site: Site, version: int) -> None:
        file["networks"] = {"default": {"name": "auth", "external": True}}
        file["services"]["web"]["x-shoal"]["update_reserve"] = site.variant != CONTROL
        _call_api(file, "auth_api")

    def disturb(self) -> None:
        # Errors that begin while the previous version is still stopping can't be told from the release's own.
        run_on_all(Site.wait_for_takeover, self.sites)
        time.sleep(5)
        self.sites[0].run("service", "scale", "--detach", "auth_api=0")
        time.sleep(OUTAGE_SECONDS)
        self.sites[0].run("service", "scale", "--detach", "auth_api=1")


class VolumeMove(Disturbance):
    """The application's database moves to another node, where it needs a while to recover."""

    topology = Topology("move", workers=1)
    jitter = 8

    def prepare(self) -> None:
        self.sites[0].run("node", "update", "--availability", "pause", "w1")

    def adapt(self, file: File, site: Site, version: int) -> None:
        script = "[ -e /data/index.html ] && sleep 30; echo ok >/data/index.html; exec httpd -f -h /data"
        file["services"]["db"] = BASE | {"command": ["sh", "-c", script], "volumes": ["data:/data"]}
        file["volumes"] = {"data": {}}
        _call_api(file, "db")

    def disturb(self) -> None:
        self.sites[0].run("node", "update", "--availability", "active", "w1")
        run_on_all(lambda site: site.run("volume", "move", "db", "w1"), self.sites)


# -- checks --------------------------------------------------------------------------------------------------
class NewCheck(Disturbance):
    """The release brings a check that only it can pass, and is slow to start."""

    orders = ("start-first",)
    includes_rollout = True
    first_checked_version = 2

    def adapt(self, file: File, site: Site, version: int) -> None:
        if version >= self.first_checked_version:
            file["services"]["web"]["x-shoal"]["readiness"] = {"http": f"80/health{version}"}
            _prepend(file, f"touch /tmp/health{version}; sleep {15 * (version - 1)}")


class ChangedCheck(NewCheck):
    first_checked_version = 1


class OnlyCheckChanged(Disturbance):
    """A second deployment changes nothing but the check."""

    path = "before"

    def adapt(self, file: File, site: Site, version: int) -> None:
        file["services"]["web"]["x-shoal"]["readiness"] = {"http": f"80/{self.path}"}
        _prepend(file, "touch /tmp/before /tmp/after")

    def disturb(self) -> None:
        self.path = "after"
        self.deploy(2)


DISTURBANCES: Mapping[str, type[Disturbance]] = {
    "manual_restart": ManualRestart,
    "closed_second_port": ClosedSecondPort,
    "dependency_outage": DependencyOutage,
    "undeclared_outage": UndeclaredOutage,
    "maintenance_mode": Maintenance,
    "polling_worker": PollingWorker,
    "new_check": NewCheck,
    "changed_check": ChangedCheck,
    "only_check_changed": OnlyCheckChanged,
    "engine_restart": EngineRestart,
    "live_restore": LiveRestore,
    "volume_move": VolumeMove,
    "leader_change": LeaderChange,
}
