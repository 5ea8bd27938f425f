"""What a user does to the cluster during a round, through the CLI.

Any command may be rejected, time out or lose its response, so no operation assumes that an earlier one took
effect. Some leave a service broken on purpose, and the healing phase repairs those.
"""

import time
from collections.abc import Callable, Mapping
from random import Random

from integration.chaos import etcd, workloads
from integration.chaos.exit_codes import release_web
from integration.chaos.user import NoManager, Result
from integration.chaos.world import World
from testkit.waits import scale_for_load

TIMEOUT = 8
"""Seconds before the user kills a command."""
_UPDATE = ("service", "update", "--detach", "--no-resolve-image")


class Operations:
    """Each method runs one random command. It returns None if the operation does not apply right now."""

    def __init__(self, world: World, rng: Random, *, is_calm: bool) -> None:
        self._world, self._rng, self._is_calm = world, rng, is_calm
        self._drained: set[str] = set()

    def _run(self, *arguments: str, stdin: bytes = b"") -> Result:
        user = self._world.user
        return user.run(*arguments, node=user.pick_manager(self._rng), timeout=TIMEOUT, stdin=stdin)

    def _pick_service(self) -> str:
        return self._rng.choice(list(workloads.REPLICAS))

    def _pick_node(self) -> str:
        return self._rng.choice(list(self._world.cluster.machines))

    def _pick_ledger(self) -> tuple[str, str]:
        """Return a single-replica ledger and its volume."""
        return self._rng.choice([*self._world.volumes.items(), ("db", self._world.volumes["db"])])

    def _pick_detach(self) -> tuple[str, ...]:
        return (f"--detach={self._rng.choice(('true', 'false'))}",)

    def _update(self, service: str, *flags: str) -> Result:
        return self._run(*_UPDATE, "--env-add", f"VERSION={next(self._world.versions)}", *flags, service)

    # -- services --------------------------------------------------------------------------------------------
    def update(self) -> Result:
        service = self._pick_service()
        flags = ("--env-add", f"STOP_SECONDS={self._rng.choice((0, 0, 4))}")
        if service == "web":
            flags = ("--update-canary", self._rng.choice("001"), "--update-promote-after", "3s")
        return self._update(service, *workloads.GOOD_FLAGS, *flags)

    def bad_update(self) -> Result:
        action = ("--update-failure-action", self._rng.choice(("pause", "rollback")))
        return self._update(self._pick_service(), *self._rng.choice(workloads.BAD_FLAGS), *action)

    def release(self) -> Result:
        flags = self._rng.choice(((), self._rng.choice(workloads.BAD_FLAGS)))
        node = self._world.user.pick_manager(self._rng)
        return release_web(self._world, flags, node=node, is_calm=self._is_calm)

    def rollback(self) -> Result:
        if self._rng.random() < 0.3:
            return self._run("stack", "rollback", "--detach", workloads.STACK)
        return self._run("service", "rollback", "--detach", self._pick_service())

    def deploy(self) -> Result:
        flags = self._rng.choice(((), ("--rollback-on-failure",)))
        return self._world.deploy_stack(
            *flags,
            *self._pick_detach(),
            is_bad=self._rng.random() < 0.25,
            node=self._world.user.pick_manager(self._rng),
            timeout=self._rng.choice((TIMEOUT, min(TIMEOUT, scale_for_load(self._rng.uniform(0.05, 0.8))))),
        )

    def scale(self) -> Result:
        service, choices = self._rng.choice((("web", "2345"), ("db", "01"), ("files", "01"), ("kv", "34")))
        return self._run("service", "scale", "--detach", f"{service}={self._rng.choice(choices)}")

    def recreate(self) -> Result:
        service, _ = self._pick_ledger()
        self._run("service", "rm", service)
        return self._run(*self._world.create_commands[service])

    def hook(self) -> Result:
        flags = self._rng.choice(
            (
                *[("--pre-start", workloads.READ_HOOK)] * 3,
                ("--pre-start", workloads.FAILING_HOOK),
                ("--post-start", "true", "--pre-stop", "sleep 1"),
            )
        )
        return self._update(self._pick_ledger()[0], *flags)

    def rotate_secret(self) -> Result:
        return self._run(
            "secret", "update", "--detach", "token", "-", stdin=b"%d" % next(self._world.versions)
        )

    def keep_logs(self) -> Result:
        return self._run("swarm", "update", "--keep-logs", self._rng.choice(("1d", "1d", "off")))

    def change_etcd(self) -> Result:
        """Redeploy, move or rebuild a member. The etcd example runs only if this operation is enabled."""
        commands = (
            self._world.etcd.prepare_deployment(next(self._world.versions)),
            ("volume", "move", "--detach", self._rng.choice(etcd.VOLUMES), self._pick_node()),
            ("service", "rebuild", "--detach", "--yes", etcd.SERVICE, self._rng.choice("123")),
        )
        return self._run(*self._rng.choice(commands))

    # -- nodes -----------------------------------------------------------------------------------------------
    def drain(self) -> Result:
        node = self._pick_node()
        if len(self._drained) == 2:
            node = self._rng.choice(sorted(self._drained))
        if node in self._drained:
            result = self._run("node", "update", "--availability", "active", node)
            self._drained -= {node} if result.is_accepted else set()
            return result
        self._drained.add(node)
        flags = self._rng.choice(((), ("--move-volumes",)))
        return self._run("node", "update", "--availability", "drain", *self._pick_detach(), *flags, node)

    def rebalance(self) -> Result:
        return self._run("service", "rebalance", "--detach")

    def change_role(self) -> Result | None:
        """Keep three or four managers. A demoted node stays in Raft for a while, so count desired roles."""
        try:
            nodes = self._world.user.list_nodes(timeout=2)
        except NoManager:
            return None
        managers = sorted(name for name, node in nodes.items() if node["Spec"]["Role"] == "manager")
        workers = [name for name in self._world.cluster.machines if name not in managers]
        if len(managers) > 3:
            return self._run("node", "demote", self._rng.choice(managers))
        return self._run("node", "promote", self._rng.choice(workers)) if workers else None

    # -- volumes ---------------------------------------------------------------------------------------------
    def move_volume(self) -> Result:
        volume = self._rng.choice((self._pick_ledger()[1], self._pick_ledger()[1], "kv", "kv.2"))
        if self._rng.random() < 0.1:
            return self._run("volume", "move", "--stop", volume)
        return self._run("volume", "move", *self._pick_detach(), volume, self._pick_node())

    def replicate(self) -> Result:
        service, volume = self._pick_ledger()
        draw = self._rng.random()
        if draw < 0.1:
            return self._run("volume", "replicate", "--rm", volume)
        if draw < 0.5:
            return self._run(*_UPDATE, "--on-disconnect", self._rng.choice(("stop", "stop", "keep")), service)
        return self._run("volume", "replicate", "--detach", "--every", "1m", "--failover-after", "1m", volume)

    def set_primary(self) -> Result | None:
        """Fail over manually. As the manual says, only if the primary node is powered off."""
        for service, volume in self._world.volumes.items():
            primary = self._world.cluster.machines.get(self._world.find_primary(service))
            replica = self._world.volume_states.get(volume, {}).get("Copy")
            if primary is not None and not primary.is_on and replica and replica["At"]:
                return self._run("volume", "set-primary", volume, replica["Node"])
        return None

    def backup(self) -> Result:
        (service, volume), start = self._pick_ledger(), time.time()
        result = self._run("volume", "backup", volume)
        if result.code == 0:
            self._world.backups[service] = start
        return result

    def restore(self) -> Result:
        service, volume = self._pick_ledger()
        if service not in self._world.backups:
            return self.backup()
        flags = self._rng.choice(((), ("--node", self._pick_node())))
        self._world.allow_restore(volume, flags)
        return self._run("volume", "restore", "--force", *self._pick_detach(), *flags, volume)

    def prune(self) -> Result:
        node = self._world.find_primary("db") or self._pick_node()
        command = self._rng.choice((("volume", "prune", "--all"), ("system", "prune", "--volumes")))
        return self._world.user.run(
            *command, "--force", node=self._rng.choice((node, self._pick_node())), timeout=TIMEOUT
        )


OPERATIONS: Mapping[str, Callable[[Operations], Result | None]] = {
    name.replace("_", "-"): method for name, method in vars(Operations).items() if not name.startswith("_")
}
