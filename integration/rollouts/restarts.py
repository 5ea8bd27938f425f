"""The commands that start new tasks without changing their spec, such as restores, moves and drains.

Each task runs the script that it finds in a directory of the host. To release a version, the test replaces
that script, which affects only the tasks that start afterwards.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import ClassVar

from integration.rollouts.entry_points import FILE, NO_ERROR_LIMIT, SUCCESS, EntryPoint, ServiceUpdate
from integration.rollouts.releases import Version
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from testkit.restic_repository import make_repository
from testkit.waits import scale_for_load, wait_until

MANAGER, WORKER = "m1", "w1"
_RUN_SCRIPT = ". /release/script"
_NEEDS_NEW_SPEC = dict.fromkeys(
    ("missing_image", "unschedulable", "failing_migration"), "the command doesn't change the spec"
)


class Restart(EntryPoint):
    impossible: ClassVar = _NEEDS_NEW_SPEC | NO_ERROR_LIMIT
    changes_spec = False
    shares_deadline = True

    def stage(self, version: Version) -> Path:
        """Make the next task run this version, and return the directory to mount."""
        directory = self.rig.directory / f"{self.app}-release"
        directory.mkdir(exist_ok=True)
        (directory / "next").write_text(version.script)
        (directory / "next").replace(directory / "script")
        return directory

    def check(self, *arguments: str) -> None:
        assert self.run(*arguments) == SUCCESS

    def restart(self) -> int:
        raise NotImplementedError

    def restart_again(self) -> int:
        """Replace the release's tasks, whether they work or not."""
        return self.restart()

    def roll_out(self) -> int:
        self.stage(self.new)
        return self.restart()

    def roll_back(self) -> int:
        self.stage(self.old)
        return self.restart_again()


# -- services and volumes ------------------------------------------------------------------------------------
class ServiceRestart(Restart, ServiceUpdate):
    script = _RUN_SCRIPT
    has_volume = False

    def prepare(self, *flags: str) -> None:
        flags += ("--mount", f"type=bind,source={self.stage(self.old)},target=/release,readonly")
        if self.has_volume:
            flags += ("--mount", f"source={self.app},target=/data,volume-label=io.shoal.sticky=true")
        version = self.old._replace(deadline=self.new.deadline)
        assert self.create(version, *flags, script=self.script) == SUCCESS

    def prepare_on(self, node: str, *flags: str) -> None:
        """Create the service so that it runs only on the nodes that `allow` names."""
        self.allow(node)
        ServiceRestart.prepare(self, "--constraint", f"node.labels.{self.app}==yes", *flags)

    def allow(self, node: str, value: str = "yes") -> None:
        update = ("node", "update", "--label-add", f"{self.app}={value}", node)
        wait_until(lambda: self.run(*update) == SUCCESS, what="no other cell updates the node", every=1)

    def force_update(self) -> int:
        return self.run("service", "update", "--force", self.app)


class ServiceRestore(ServiceRestart):
    """The release is in the backup."""

    commands: tuple[str, ...] = ("service restore", "project restore", "stack restore")
    script = f"if [ -e /data/script ]; then . /data/script; else {_RUN_SCRIPT}; fi"
    has_volume = True
    overhead = 10

    def prepare(self, *flags: str) -> None:
        self.rig.add_backup_repository()
        super().prepare(*flags)
        self.check("exec", f"{self.app}.1", "sh", "-c", 'printf %s "$0" >/data/script', self.new.script)
        self.check("volume", "backup", self.app)
        self.check("exec", f"{self.app}.1", "rm", "/data/script")

    def roll_out(self) -> int:
        return self.run("service", "restore", "--yes", self.app)

    def roll_back(self) -> int:
        return self.run("service", "restore", "--undo", "--yes", self.app)


class VolumeRestore(ServiceRestore):
    commands = ("volume restore",)

    def roll_out(self) -> int:
        return self.run("volume", "restore", "--force", self.app)

    def roll_back(self) -> int:
        return self.run("volume", "restore", "--force", "--backup", "former", self.app)


class VolumeMove(ServiceRestart):
    commands: tuple[str, ...] = ("volume move",)
    has_volume = True
    overhead = 10

    def prepare(self, *flags: str) -> None:
        self.prepare_on(MANAGER, *flags)
        self.allow(WORKER)

    def restart(self) -> int:
        return self.run("volume", "move", self.app, WORKER)

    def restart_again(self) -> int:
        return self.run("volume", "move", self.app, MANAGER)


class VolumeSetPrimary(VolumeMove):
    """Promotes the volume's replica, after the task has had to leave the primary node."""

    commands = ("volume set-primary",)
    side_effects = ("volume_stale_copy", "volume_replica_outdated")

    def prepare(self, *flags: str) -> None:
        super().prepare(*flags)
        self.check("volume", "replicate", "--every", "1h", "--node", WORKER, self.app)
        self.allow(MANAGER, "no")
        wait_until(lambda: not self._count_running_tasks(), what="the task has stopped", every=1)

    def _count_running_tasks(self) -> int:
        states = self.query("service", "ps", "--format", "{{.CurrentState}}", self.app).stdout
        return states.count(b"Running")

    def restart(self) -> int:
        return self.run("volume", "set-primary", self.app, WORKER)

    def restart_again(self) -> int:
        return self.force_update()


class ServiceRebuild(ServiceRestart):
    commands = ("service rebuild",)
    side_effects = ("volume_stale_copy",)
    overhead = 5

    def prepare(self, *flags: str) -> None:
        super().prepare("--stateful", "--mount", f"source={self.app},target=/data", *flags)

    def restart(self) -> int:
        return self.run("service", "rebuild", "--force", self.app, "1")

    def restart_again(self) -> int:
        return self.force_update()


class ServiceRebalance(ServiceRestart):
    """Moves one of two replicas to a node that has become eligible."""

    commands = ("service rebalance",)
    overhead = 5

    @property
    def responses(self) -> set[str]:
        return {self.old.response, self.new.response}

    def prepare(self, *flags: str) -> None:
        self.prepare_on(MANAGER, "--replicas", "2", "--update-parallelism", "2", *flags)
        self.allow(WORKER)

    def restart(self) -> int:
        return self.run("service", "rebalance", self.app)

    def restart_again(self) -> int:
        return self.force_update()


class ServicePromote(ServiceRestart):
    """The canary works, and the replica that the promotion replaces behaves like the release."""

    commands = ("service promote",)
    impossible: ClassVar = _NEEDS_NEW_SPEC | {
        "hangs_with_limit": "a hang fails only a release that completes no request, and its canary does"
    }

    @property
    def responses(self) -> set[str]:
        return {self.old.response, self.new.response}

    def prepare(self, *flags: str) -> None:
        super().prepare("--replicas", "2", "--update-canary", "1", *flags)
        self.check("service", "update", "--env-add", "CANARY=1", self.app)

    def restart(self) -> int:
        return self.run("service", "promote", self.app)

    def restart_again(self) -> int:
        self.overhead = 10  # the replicas are rolled back one at a time
        return self.run("service", "rollback", self.app)


# -- projects ------------------------------------------------------------------------------------------------
class ProjectRestart(Restart):
    commands: tuple[str, ...] = ("project restart",)
    is_stack = awaits_responses = True
    monitors = False

    def prepare(self) -> None:
        text = self.old._replace(deadline=self.new.deadline).render_file(
            is_project=True,
            command=["sh", "-c", _RUN_SCRIPT],
            volumes=[f"{self.stage(self.old)}:/release:ro"],
            restart="always",
            deploy={"update_config": {"order": "stop-first"}},
        )
        (self.directory / FILE).write_text(text)
        self.check("up", "-d")
        time.sleep(PROBATION_PERIOD)  # an earlier failure would count against the revision

    def restart(self) -> int:
        return self.run("project", "restart")


class ProjectStart(ProjectRestart):
    commands = ("project start",)
    awaits_responses = False

    def restart(self) -> int:
        self.check("project", "stop")
        return self.run("project", "start")


class ProjectScale(ProjectRestart):
    commands = ("project scale",)
    awaits_responses = False

    @property
    def responses(self) -> set[str]:
        return {self.old.response, self.new.response}

    def restart(self) -> int:
        return self.run("project", "scale", "web=2")

    def restart_again(self) -> int:
        return self.run("project", "scale", "web=1")


# -- nodes and clusters --------------------------------------------------------------------------------------
class NodeDrain(ServiceRestart):
    commands = ("node update",)
    own_nodes = 2
    overhead = 5
    drain_flag = "--detach=false"

    def prepare(self, *flags: str) -> None:
        self.prepare_on(WORKER, *flags)
        self.allow(MANAGER)

    def _drain(self, node: str) -> int:
        self.cleanup.callback(self.query, "node", "update", "--availability", "active", node)
        return self.run("node", "update", "--availability", "drain", self.drain_flag, node)

    def restart(self) -> int:
        return self._drain(WORKER)

    def restart_again(self) -> int:
        self.check("node", "update", "--availability", "active", WORKER)
        return self._drain(MANAGER)


class NodeDrainWithVolumes(NodeDrain):
    has_volume = True
    overhead = 10
    drain_flag = "--move-volumes"


class NodeReboot(ServiceRestart):
    """The task is pinned to the node, and starts again when that is back."""

    commands = ("node reboot",)
    own_nodes = 2
    overhead = 40
    side_effects = ("reboot_halted",)

    @property
    def addresses(self) -> list[str]:
        return [self.rig.manager.address]

    def prepare(self, *flags: str) -> None:
        self.prepare_on(WORKER, *flags)
        self.cleanup.callback(self.query, "node", "reboot", "--cancel")

    def restart(self) -> int:
        # The progress deadline doesn't apply to a reboot. Its own timeout also has to cover the boot.
        order, timeout = self.rig.reboot_order, f"--timeout={min(90, scale_for_load(25)):.0f}s"
        with ThreadPoolExecutor(1) as pool:
            command = pool.submit(self.run, "node", "reboot", timeout, WORKER)
            wait_until(lambda: order.exists() or command.done(), what="the node reboots", every=0.5)
            if order.exists():
                self.rig.reboot(self.rig.cluster.daemons[WORKER])
            return command.result()

    def restart_again(self) -> int:
        self.run("node", "reboot", "--cancel")  # a failed release halts the operation
        return self.force_update()


class ClusterRestore(ServiceRestart):
    """Restores the cluster on its only host, after that has left it."""

    commands = ("cluster restore", "cluster create")
    own_nodes = 1
    overhead = 15

    def prepare(self, *flags: str) -> None:
        super().prepare(*flags)
        make_repository(repository := self.directory / "backups", self.app)
        (self.directory / "keys").write_text(f"RESTIC_PASSWORD={self.app}\n")
        self.check(
            *("cluster", "backup", "enable", str(repository)),
            *("--credentials", "keys", "--recovery-file", "recovery"),
        )
        self.check("swarm", "leave", "--force")

    def restart(self) -> int:
        code = self.run("cluster", "restore", "--advertise-addr", self.rig.manager.address, "recovery")
        self.check("cluster", "activate")
        return code

    def restart_again(self) -> int:
        return self.force_update()
