"""Disasters that cost the cluster its quorum, and an `Operator` who does only what `shoald recover` prints.

This runs in the same world as the scripts. A forced recovery forks the log, so other invariants apply:
- An acknowledged write that is on a surviving disk is kept, or the operator is told that it is missing.
- A recovery starts no second task beside one that still writes to its volume.
- The cluster works again in the end.
"""

import asyncio
from contextlib import suppress
from random import Random

from msgspec.structs import replace

from manager.raft.proposer import StoreMachine
from manager.recovery.recovery import AUTO_REJOIN_GRACE_PERIOD, replay_log
from shoal_common.api.commands import CreateConfig, CreateService, RemoveNode, UpdateNode
from shoal_common.api.errors import ShoalError
from shoal_common.api.specs import (
    ConfigSpec,
    ContainerSpec,
    Mount,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import NodeState, Role
from tests.sim.invariants.violation import Violation
from tests.sim.recovery_operator import Operator
from tests.sim.world import Settings, World, create_world

DISASTERS = (
    *("destroy", "power_off", "kill_daemon", "partition", "change_address", "swap_addresses", "fill_disk"),
    *("jump_clock", "save_snapshot", "expire_certificate", "pause_daemon"),
)


class UnobservedMachine(StoreMachine):
    def on_persist(self, write): ...

    def on_iteration(self): ...


class RecoveryWorld(World):
    def __init__(self, *args):
        super().__init__(*args)
        self.gone = set()
        """Hosts that were destroyed with their disks."""
        self.cut = set()
        """Hosts that reach only each other."""
        self.saved = {}
        """Cluster snapshots, by host."""
        self.invited = {}
        """The address at which each new node joins."""
        self._written = []
        self._forced = set()
        self._recovered_at = float("-inf")
        self._awaited = set()
        """Hosts whose tasks may still be running, as far as the recovered manager knows."""
        self._old_writers = set()

    # -- events ----------------------------------------------------------------------------------------------
    def observe_manager(self, daemon, store):
        return UnobservedMachine(store)

    def on_node_removed(self, host):
        self.counts["removed nodes that came back"] += 1
        host.leave()

    async def join(self, request):
        for host in self.present():
            if host.advertised == self.invited[request.node_id]:
                with suppress(ShoalError):
                    return await self.call(lambda manager: manager.join(request), host=host)
        return None

    def on_container_start(self, container):
        if self.loop.now < self._recovered_at + AUTO_REJOIN_GRACE_PERIOD - 5:
            for other in self.running.keys() & self._old_writers:
                if other.slot == container.slot and other.host.name in self._awaited:
                    self.fail(Violation("single-writer", f"{container} started while {other} runs"))
        self.running[container] = None

    def forced(self, host, snapshot, *, overrules):
        """Record that the operator has made this host the only manager."""
        others = [leader for leader in self.leaders() if leader is not host]
        # Two clusters know nothing of each other's tasks.
        self._recovered_at = float("-inf") if others else self.loop.now
        self._awaited = {
            node.description.hostname
            for node in snapshot.nodes.values()
            if node.status.state is NodeState.READY and node.id != host.id
        }
        self._old_writers = set(self.running)
        self._forced.add(host)
        if others and not overrules and others[0] not in self._forced:
            self.counts["forced beside a majority"] += 1

    # -- the scenario ----------------------------------------------------------------------------------------
    async def run(self):
        for host in self.hosts:
            host.start()
        await self.until(self.works, within=60, what="the new cluster does not work")
        await self.run_scenario()

    async def run_scenario(self):
        container = ContainerSpec(
            image="localhost/app:1", mounts=(Mount(type="volume", source="data", target="/data"),)
        )
        mode = ServiceMode(replicated=ReplicatedMode(replicas=2))
        spec = ServiceSpec(name="db", task_template=TaskSpec(container_spec=container), mode=mode)
        await self.execute(CreateService(id=self.generate_id(), spec=spec))
        await self.until(lambda: len(self.running) == 2, within=60, what="the database does not run")
        for _ in range(self.rng.randint(2, 6)):
            for _ in range(self.rng.randint(0, 3)):
                await self._write()
            self._strike(self.rng.choice(DISASTERS), self.rng.choice(self.present()))
            await asyncio.sleep(self.rng.choice((0.5, 5.0, 20.0)))
        await self._write()
        surviving = self._list_surviving_writes()
        operator = Operator(self, Random(self.rng.getrandbits(64)))
        await operator.recover()

        kept = list_configs(self.leaders()[0].manager.local_snapshot())
        if lost := (surviving | self._list_surviving_writes()) - kept - operator.named:
            raise Violation("recovery", f"lost without notice: {sorted(lost)}")

    async def _write(self):
        name = f"c{self.loop.now:.3f}"
        command = CreateConfig(id=self.generate_id(), spec=ConfigSpec(name=name, data=b"x"))
        with suppress(ShoalError):
            await self.call(lambda manager: manager.execute(command))
            self._written.append(name)

    def _strike(self, disaster, host):
        self.log(f"disaster: {disaster} {host.name}")
        self.counts[f"disaster: {disaster}"] += 1
        match disaster:
            case "destroy" if len(self.gone) < len(self.hosts) - 2:
                host.power_off()
                self.gone.add(host)
            case "power_off" | "expire_certificate":
                host.power_off()
                host.is_expired |= disaster == "expire_certificate"
            case "kill_daemon":
                host.kill_daemon()
            case "pause_daemon" if host.daemon is not None:
                host.daemon.pause()
                self.network.start_keepalive()
                self.undo_after(self.rng.choice((2.0, 30.0, 90.0)), host.daemon.resume)
            case "partition":
                self.cut.add(host)
                links = [(host.id, other.id) for other in self.hosts if other not in self.cut]
                self.network.cut([*links, *(link[::-1] for link in links)])
            case "change_address":
                host.power_off()
                host.address = f"moved-{self.loop.now:.0f}-{host.address}"
            case "swap_addresses":
                other = self.rng.choice(self.present())
                host.power_off()
                other.power_off()
                host.address, other.address = other.address, host.address
            case "fill_disk":
                host.is_disk_full = host.disk is not None
            case "jump_clock":
                host.clock.offset += self.rng.choice((30, 3600)) * self.rng.uniform(-1, 1)
            case "save_snapshot" if host.manager is not None:
                self.saved.setdefault(host, []).append((self.loop.now, host.manager.local_snapshot()))

    async def remove(self, node_id, *, at):
        """Run `node rm --force` on a host, after `node demote` if necessary."""
        for _ in range(20):
            node = at.manager and at.manager.local_snapshot().nodes.get(node_id)
            if node is None:
                return
            command = RemoveNode(id=node_id, force=True)
            if node.spec.role is Role.MANAGER:
                spec = replace(node.spec, role=Role.WORKER)
                command = UpdateNode(
                    request_id=self.generate_id(), id=node_id, version=node.version, spec=spec
                )
            with suppress(ShoalError):
                await self.call(lambda manager, command=command: manager.execute(command), host=at)
                self._awaited.discard(node.description.hostname)
            await asyncio.sleep(0.5)

    # -- queries ---------------------------------------------------------------------------------------------
    def present(self):
        return [host for host in self.hosts if host not in self.gone]

    def leaders(self):
        return [
            host
            for host in self.present()
            if host.manager and host.daemon.is_running and host.manager.leadership.value.is_established
        ]

    def leader_of(self, host):
        return str(host.manager.leadership.value.leader or "") if host.manager is not None else ""

    def works(self):
        return not self.why_not()

    def why_not(self):
        """Return why the surviving hosts do not form one cluster, or an empty string."""
        leaders = self.leaders()
        if len(leaders) != 1:
            return f"the leaders are {[host.name for host in leaders]}"
        nodes = leaders[0].manager.local_snapshot().nodes
        # Managers with a full disk keep their leader, which then can't record that other nodes are down.
        voters = {node.id for node in nodes.values() if node.member is not None}
        writers = {
            host.id
            for host in self.present()
            if host.manager and host.daemon.is_running and not host.is_disk_full
        }
        if 2 * len(voters & writers) <= len(voters):
            return "no majority of the managers can write"
        statuses = {host.name: nodes[host.id].status if host.id in nodes else None for host in self.present()}
        return ", ".join(
            f"{name} is {status or 'not a node'}"
            for name, status in statuses.items()
            if status is None or status.state is not NodeState.READY or status.restart_window
        )

    async def until(self, condition, *, within, what=""):
        """Return whether the condition held in time. With `what`, raise Violation if it did not."""
        deadline = self.loop.now + within
        while not condition():
            if self.loop.now > deadline:
                if what:
                    raise Violation("recovery", what)
                return False
            await asyncio.sleep(0.5)
        return True

    def _list_surviving_writes(self):
        disks = [
            disk
            for host in self.present()
            for _, disk in [("", host.disk), *host.quarantined.values()]
            if disk
        ]
        return {name for disk in disks for name in list_configs(replay_log(disk))} & set(self._written)


def list_configs(snapshot):
    return {config.spec.name for config in snapshot.configs.values()}


def simulate_recovery(seed, output=None, world_class=RecoveryWorld):
    managers = Random(seed).choice((3, 3, 5))
    settings = Settings(seed=seed, managers=managers, workers=int(managers == 3), tick=0.2)
    with create_world(settings, output, world_class) as world:
        world.loop.run(world.run())
    return world
