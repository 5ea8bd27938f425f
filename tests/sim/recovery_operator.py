"""A simulated operator who runs `shoald recover` on some host, and takes the first step that applies.

The operator knows which hosts are left and where they are, and assumes that an unresponsive one is gone. An
instruction that the operator cannot follow is a violation.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from random import Random
from shlex import split
from typing import TYPE_CHECKING

from msgspec.structs import replace

from manager.raft.errors import StorageFull
from manager.recovery.recovery import (
    build_manager_report,
    explain_unsafe_recovery,
    force_new_cluster,
    get_peer_managers,
    replay_log,
)
from manager.store import frames
from manager.store.snapshot import Snapshot
from node_agent.host.addresses import split_port
from node_agent.host_tools.recovery import inventory
from node_agent.host_tools.recovery.advice import diagnose_recovery
from node_agent.host_tools.recovery.advice_model import LOCAL_NAME, RecoveryStep
from node_agent.host_tools.recovery.inventory import LocalLog, RecoveryInventory, SavedSnapshot
from node_agent.host_tools.recovery.restore import RestoreTarget, bootstrap_from_snapshot
from node_agent.state.directory import NodeMetadata
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import Caller, ManagerReport, ManagerReportRequest, Recovery
from shoal_common.api.errors import Fenced, Forbidden, NodeRemoved, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.states import Role
from tests.sim.hosts import Host, Impersonator
from tests.sim.invariants.violation import Violation
from tests.sim.raft_disk import RaftDisk
from tests.sim.rpc import Pool

if TYPE_CHECKING:
    from tests.sim.recovery_scenario import RecoveryWorld

ROUNDS = 60
"""Number of `recover` runs after which the operator gives up."""
DATA = Path("/data")


class Operator:
    def __init__(self, world: RecoveryWorld, rng: Random) -> None:
        self._world = world
        self._rng = rng
        self.named: set[str] = set()
        """The configs that `recover` reported as missing."""
        self._next: Host | None = None
        """The host that the last instruction named."""
        self._sent: set[tuple[Host, str]] = set()
        """The referrals that were followed, by host and text. None is followed twice."""
        self._visits: Counter[Host] = Counter()
        """Number of `recover` runs on each host. The least visited one is preferred."""

    async def recover(self) -> None:
        """Continue until the cluster works and its losses are known. Raises Violation."""
        world = self._world
        for number in range(ROUNDS):
            if world.cut and number >= 3 and self._rng.random() < 0.5:
                world.log("the partition heals")
                world.cut.clear()
                world.network.heal()
            if await world.until(world.works, within=self._rng.choice((5, 20))) and not world.cut:
                break
            host, self._next = self._next or self._rng.choice(world.present()), None
            self._visits[host] += 1
            await self._do_first(host, await self._look(host))
        else:
            raise Violation("recovery", f"the operator gives up: {world.why_not()}")
        for host in world.present():
            for step in diagnose_recovery(await self._look(host)).steps:
                self._read_what_is_lacking(step)

    async def _do_first(self, host: Host, found: RecoveryInventory) -> None:
        advice = diagnose_recovery(found)
        self._world.log(f"recover on {host.name}: {advice.diagnosis}")
        for step in advice.steps:
            if await self._do(host, found, step):
                self._world.log(f"  did: {step.text} {'; '.join(step.commands)}")
                self._world.counts["recovery steps taken"] += 1
                return

    # -- reading ---------------------------------------------------------------------------------------------
    def _read_what_is_lacking(self, step: RecoveryStep) -> None:
        if lacking := re.search(r"missing from the cluster: (?:.*; )?configs? (.*?)\.(?: |$)", step.text):
            self.named |= set(lacking[1].replace(" and ", ", ").split(", "))

    def _hosts(self, names: str) -> list[Host | None]:
        """Return the hosts in a list of names, with None for each that is gone."""
        present = {
            known: host
            for host in self._world.present()
            for known in (host.name, host.advertised, host.address)
        }
        return [present.get(name) for name in re.split(r", | and ", names)]

    async def _do(self, host: Host, found: RecoveryInventory, step: RecoveryStep) -> bool:
        """Return True if the step applied and had an effect."""
        world, text = self._world, step.text
        self._read_what_is_lacking(step)
        if named := re.match(r"If \d+ managers can be brought online.* Start the daemon on (.*)", text):
            return self._start(
                [
                    host if name == LOCAL_NAME else self._hosts(name)[0]
                    for name in re.split(r", | and ", named[1])
                ]
            )
        if text.startswith("If the other managers are running at new addresses"):
            managers = [other for other in world.present() if other.manager is not None and other is not host]
            moved = [other.address for other in managers if other.address not in found.managers.values()]
            return bool(moved) and await self._type(host, step.commands, addresses=moved)
        if full := re.match(r"Fix the disk problem on (this host|\S+): ", text):
            full_one = host if full[1] == "this host" else self._hosts(full[1])[0]
            return full_one is not None and self._repair(full_one)
        if gone := re.match(r"If (.*?) (?:is|are) permanently down", text):
            others = self._hosts(gone[1])
            if any(
                other is not None and other not in world.cut and host not in world.cut for other in others
            ):
                return False
            there = re.search(r"force a new cluster on (\S+), which has the most complete log", text)
            best = self._hosts(there[1])[0] if there else host
            if best is None or not step.commands or not await self._type(best, step.commands):
                return False
            if self._rng.random() < 0.5:  # "remove lost managers with `shoal node rm --force NAME`"
                names = re.split(", | and ", gone[1])
                await self._remove(
                    best, [other for other in world.hosts if other is not best and other.name in names]
                )
            return True
        if text.startswith("Then start the remaining managers"):
            return self._start(world.present())
        if text.startswith(("Run this command on every other node", "The other nodes trust a different CA")):
            return False
        if there := re.search(r"[Rr]un this command on (.*)", text):
            names = there[1].partition(", or on ")[0]
            self._next = min(
                filter(None, self._hosts(names)), key=lambda one: self._visits[one], default=None
            )
            was_there, self._sent = (host, text) in self._sent, self._sent | {(host, text)}
            return self._next is not None and not was_there
        if there := re.match(r"To resolve the split-brain, .* on (?:this host|(\S+)) and every other", text):
            at = self._hosts(there[1])[0] if there[1] else host
            managers = [
                other
                for other in world.present()
                if at is not None and (other is at or world.leader_of(other) == at.id)
            ]
            for manager in managers:
                await self._type(manager, step.commands)
            return bool(managers)
        if text.startswith("If the managers have new addresses after recovery"):
            leading = [other.advertised for other in world.leaders()]
            known = {manager.addr for manager in host.managers}
            return (
                bool(leading)
                and not known & set(leading)
                and await self._type(host, step.commands, addresses=leading[:1])
            )
        return await self._type(host, step.commands)

    async def _remove(self, at: Host, hosts: Sequence[Host]) -> None:
        """Remove lost nodes. If they are only partitioned, their side may remove this one in turn."""
        world = self._world
        others = [leader for leader in world.leaders() if leader is not at]
        await world.until(lambda: at in world.leaders(), within=10)
        for host in hosts:
            await world.remove(host.id, at=at)
        if others and self._rng.random() < 0.5:
            await world.remove(at.id, at=others[0])

    def _start(self, hosts: Sequence[Host | None]) -> bool:
        waiting = [host for host in hosts if host is not None and host.daemon is None and not host.is_removed]
        for host in waiting:
            host.start()
        return bool(waiting)

    # -- typing ----------------------------------------------------------------------------------------------
    async def _type(self, host: Host, commands: Sequence[str], *, addresses: Sequence[str] = ()) -> bool:
        """Run commands until one is rejected. Return True if any had an effect."""
        did, world = False, self._world
        for command in commands:
            words = split(command)
            words = words[3:] if words[:2] == ["shoald", "--data-root"] else words[words[0] == "shoald" :]
            match words:
                case ["systemctl", "start", "shoald"]:
                    did |= self._start([host])
                case ["systemctl", "stop", "shoald"]:
                    host.kill_daemon()
                case ["shoal", "doctor"] | ["shoal", "status"]:
                    did |= self._repair(host)
                case ["recover", *_]:
                    pass
                case ["shoal", "swarm", "init", "--force-new-cluster"] | ["force-new-cluster", *_]:
                    if not await self._force(host):
                        return did
                    did = True
                case ["shoal", "swarm", "join", "--token", "TOKEN", address]:
                    host.reset_identity(Role.WORKER)
                    world.invited[host.id] = "{}:{}".format(*split_port(address))
                    host.managers, did = (ManagerAddr(node_id="", addr=world.invited[host.id]),), True
                    host.start()
                case ["rejoin", "--advertise-addr", _]:
                    host.advertised, did = host.address, True
                case ["rejoin", *named]:
                    where = addresses or named
                    host.managers, did = (
                        tuple(
                            ManagerAddr(node_id="", addr="{}:{}".format(*split_port(address)))
                            for address in where
                        ),
                        True,
                    )
                case ["quarantine", "restore", name]:
                    self._bring_back(host, name)
                    did = True
                case ["mv", *_]:
                    host.disk = None
                case ["restore", file, *options]:
                    self._restore(host, Path(file), options)
                    did = True
                case _:
                    raise Violation("recovery", f"the operator does not understand: {command}")
        return did

    def _repair(self, host: Host) -> bool:
        """Free disk space, as `shoal doctor` would recommend."""
        if not host.is_disk_full:
            return False
        host.is_disk_full = False
        return True

    async def _force(self, host: Host) -> bool:
        """As `--force-new-cluster` and `shoald force-new-cluster` do it. False if it is refused."""
        world = self._world
        if host.disk is None:
            return False
        host.kill_daemon()
        snapshot = replay_log(host.disk)
        answers = await self._ask(host, get_peer_managers(snapshot, host.id), [snapshot])
        reason = explain_unsafe_recovery(
            build_manager_report(host.disk.load(), snapshot),
            {name: one for name, one in answers.items() if isinstance(one, ManagerReport)},
        )
        if reason or any(isinstance(answer, Fenced) for answer in answers.values()):
            world.log(f"  refused: {reason}")
            host.start()
            return False
        try:
            force_new_cluster(
                host.disk,
                snapshot,
                local_id=host.id,
                addr=host.advertised,
                data_path_addr=host.name,
                at=host.clock.wall(),
            )
        except StorageFull:
            return self._repair(host)
        self._goes_on(host, snapshot)
        return True

    def _goes_on(self, host: Host, snapshot: Snapshot, *, overrules: bool = False) -> None:
        host.role, host.has_lost_log, host.is_expired, host.is_removed = (
            Role.MANAGER,
            False,
            False,
            False,
        )
        host.managers = ()
        self._world.forced(host, snapshot, overrules=overrules)
        host.start()

    def _bring_back(self, host: Host, name: str) -> None:
        host.kill_daemon()
        _, back = host.quarantined.pop(name)
        host.quarantine_log()
        host.disk, host.is_disk_full = back, False
        snapshot = replay_log(back)
        force_new_cluster(
            back,
            snapshot,
            local_id=host.id,
            addr=host.advertised,
            data_path_addr=host.name,
            at=host.clock.wall(),
            overrules=True,
        )
        self._goes_on(host, snapshot, overrules=True)

    def _restore(self, host: Host, file: Path, options: Sequence[str]) -> None:
        then = self._world.saved[host][int(file.name[-7])][1]
        host.disk = RaftDisk(host)
        host.is_disk_full = False
        assert options[options.index("--node") + 1] == host.id
        place = RestoreTarget(listen="", advertise=host.advertised, data_path=host.name)
        bootstrap_from_snapshot(
            host.disk, then, list(frames.encode(then)), node_id=host.id, target=place, at=host.clock.wall()
        )
        self._goes_on(host, then, overrules=True)

    # -- what `recover` looks at -----------------------------------------------------------------------------
    async def _look(self, host: Host) -> RecoveryInventory:
        """Collect what `shoald recover` would find on the host."""
        facts = NodeMetadata(
            node_id=host.id,
            cluster_id="cluster",
            listen_addr="",
            advertise_addr=host.advertised,
            data_path_addr="",
            managers=host.managers,
        )
        log, state = None, None
        if host.daemon is not None and host.manager is not None and host.is_expired:
            log = LocalLog(directory=DATA / "swarm", node=facts, problem="the local daemon is not responding")
        elif host.daemon is not None and host.manager is not None:
            standing = await host.manager.standing(
                Caller(node_id=host.id, role=Role.MANAGER), ManagerReportRequest()
            )
            log = LocalLog(directory=DATA / "swarm", node=facts, report=standing)
        elif host.daemon is None and host.disk is not None and host.disk.load().entries:
            state = replay_log(host.disk)
            log = LocalLog(
                directory=DATA / "swarm",
                node=facts,
                report=build_manager_report(host.disk.load(), state, host.id),
            )
        aside = [
            LocalLog(
                directory=DATA / "aside" / name,
                node=replace(facts, node_id=node_id),
                report=build_manager_report(disk.load(), replay_log(disk), node_id),
            )
            for name, (node_id, disk) in host.quarantined.items()
        ]
        latest = aside[-1] if host.is_removed and aside else log
        managers = (
            inventory.former_cluster_managers(facts, latest)
            if host.is_removed
            else inventory.peer_manager_addresses(facts, latest)
        )
        saved = self._world.saved.get(host, [])
        return RecoveryInventory(
            data_dir=DATA,
            spare_path=DATA / "spare",
            node=None if host.is_removed else facts,
            name=inventory.local_node_name(facts, log),
            new_address=host.address if host.address != host.advertised else "",
            is_manager=host.role is Role.MANAGER,
            is_running=host.daemon is not None or host.is_removed,
            log=log,
            quarantined_logs=tuple(aside),
            snapshots=tuple(
                SavedSnapshot(path=Path(f"/saved/shoal-c-n-20261222T1800{number}Z.snap"), is_encrypted=False)
                for number in range(len(saved))
            )[::-1],
            managers=managers,
            responses=await self._ask(
                host,
                managers,
                [*filter(None, [state]), *(replay_log(disk) for _, disk in host.quarantined.values())],
            ),
        )

    async def _ask(
        self, host: Host, managers: Mapping[str, str], states: Sequence[Snapshot]
    ) -> dict[str, ManagerReport | ShoalError]:
        """Query the managers. A host with stored state has the CA key, and can use their identities."""
        answers = {
            name: await self._standing(host.id, host.role, address) for name, address in managers.items()
        }
        members = {
            node.member.addr: node.id
            for state in states
            for node in state.nodes.values()
            if node.member is not None
        }
        members |= {manager.addr: manager.node_id for manager in host.managers if manager.node_id}
        past = [one for state in states if state.cluster is not None for one in state.cluster.recoveries]
        members = {
            address: node_id for one in past for node_id, address in one.excluded_managers.items()
        } | members
        for name, answer in answers.items():
            if states and isinstance(answer, Forbidden | NodeRemoved) and managers[name] in members:
                again = await self._standing(members[managers[name]], Role.MANAGER, managers[name])
                answers[name] = again if isinstance(again, ManagerReport) else answer
        return answers

    async def _standing(self, me: Id, role: Role, address: str) -> ManagerReport | ShoalError:
        try:
            return (
                await Pool(self._world.network, Impersonator(me, self._world.loop.spawn, role))
                .get_client(address)
                .unary(Recovery.standing, ManagerReportRequest(), timeout=3)
            )
        except ShoalError as failed:
            return failed
