"""Invariants of unlabeled volumes, of which each host can have its own copy.

This is a model of the disks that shares no rule with the product. It takes the users' wishes from the
services' definitions, and reads the store only for assignments and for the outcomes of moves and restores.

Every container writes when it starts, once a second and when it exits. A write's parent is the write that its
copy held before, so the number in a copy stands for that copy's whole history.
"""

from dataclasses import dataclass

from manager.queries.nodes.maintenance import get_node_reboot
from shoal_common.api.states import Availability, Kind, NodeState
from shoal_common.api.storage.volumes import STICKY_LABEL, MovePhase
from tests.sim.engine import PROXY_IMAGE, get_image_kind
from tests.sim.invariants.violation import Violation
from tests.sim.services import get_definition, is_unlabeled
from tests.sim.storage import EMPTY, write_contents

STALE = object()
CANCELLATION_TIME = 2.0
"""Seconds in which a switch that was already planned may still be committed."""


@dataclass(eq=False)
class Writer:
    container: object
    volume: str
    replica: tuple[str, int]
    host: object
    """Where its data is now, which a move or a restore changes."""
    write: int = EMPTY


class CopyChecker:
    def __init__(self, world):
        self.volumes = set()
        self._world = world
        self._parents = {EMPTY: EMPTY}
        self._newest = {}
        """The volume and host of each write that no other has followed, and that no user has given up."""
        self._heads = {}
        """By host and volume, what a task may find there unless the copy is empty."""
        self._running = {}
        self._last_writers = {}
        """By replica. Tasks that overlap, as in a start-first update, all count until one takes over."""
        self._only_slots = {}
        """By service, the slot that has been its only replica. It stays with its data after a scale-up."""
        self._replicas = {}
        self._staying = set()
        """The tasks that were created and assigned while their replica stayed with its data."""
        self._sharers = {}
        """By volume, the replicas that used it when its move stopped them."""
        self._destinations = {}
        """The node for the next task of each replica whose shared copy has moved."""
        self._restore_sources = {}
        self._abandoned = {}
        """By host and volume, the index of a restore that has replaced the copy while its node was down."""
        self._left_behind = {}
        """By host and volume, the last write in the copy that a move has left there."""
        self._activated_at = {}

    def find_required_host(self, snapshot, name, slot):
        """Return the host of a replica that stays with its data, or None."""
        writers = self._last_writers.get((name, slot))
        return writers[-1].host if writers and self._stays(snapshot, name, slot) else None

    # -- containers ------------------------------------------------------------------------------------------
    def on_start(self, container):
        for mount in filter(is_unlabeled, container.plan.spec.mounts):
            self.volumes.add(mount.source)
            writer = Writer(container, mount.source, self._replicas[container.task_id], container.host)
            if self._is_abandoned(writer):
                continue
            found = self._read_usable_copy(writer)
            if container.task_id in self._staying:
                self._check_latest_copy(writer, found)
                self._check_overlap(writer)
            self._running[container] = writer
            self._write(writer)
            self._update_last_writers()

    def on_exit(self, container):
        if writer := self._running.pop(container, None):
            self._write(writer)

    def write_all(self):
        self._update_last_writers()
        for writer in self._running.values():
            self._write(writer)
        self.check_durability()

    def _write(self, writer):
        host = writer.container.host
        if self._is_abandoned(writer):
            return
        writer.write = found = self._read_usable_copy(writer)
        if host.is_disk_full:
            return
        writer.write = self._heads[host, writer.volume] = len(self._parents)
        self._parents[writer.write] = found
        self._newest.pop(found, None)
        self._newest[writer.write] = writer.volume, host
        write_contents(host.volumes.get_path(writer.volume), writer.write, host.clock.wall())
        self._world.counts["writes to unlabeled volumes"] += 1

    def _update_last_writers(self):
        snapshot, current = self._world.snapshot, {}
        for container, writer in self._running.items():
            task = snapshot.tasks.get(container.task_id)
            if task is not None and task.is_desired:
                current.setdefault(writer.replica, []).append(writer)
                service = snapshot.services.get(task.service_id)
                if service and not service.hook_run and _is_only_replica(snapshot, service, task.slot):
                    self._only_slots[service.spec.name] = task.slot
        self._last_writers |= current

    def _is_abandoned(self, writer):
        index = self._abandoned.get((writer.container.host, writer.volume), 0)
        return self._world.store_checker.assigned_at[writer.container.task_id] < index

    def _includes(self, head, write):
        while head > write:
            head = self._parents[head]
        return head == write

    # -- checks ----------------------------------------------------------------------------------------------
    def _read_usable_copy(self, writer):
        host = writer.container.host
        found, head = host.volumes.read(writer.volume), self._heads.get((host, writer.volume))
        is_proxy = get_image_kind(writer.container.plan.spec.image) == PROXY_IMAGE
        if head is STALE and is_proxy and found == self._left_behind.get((host, writer.volume)):
            self._world.counts["proxies that failed over to an older copy"] += 1
        elif found not in (EMPTY, head):
            invariant, state = (
                ("no-stale-copy", "a stale") if head is STALE else ("whole-copy", "an unfinished")
            )
            raise Violation(invariant, f"{writer.container} uses {state} copy of {writer.volume}")
        return found

    def _check_latest_copy(self, writer, found):
        if not (earlier := self._last_writers.get(writer.replica)):
            return
        self._world.counts["starts on a replica's last copy"] += 1
        if not any(self._includes(found, other.write) for other in earlier):
            state, last = "an empty" if found == EMPTY else "another", earlier[-1]
            raise Violation(
                "latest-copy",
                f"{writer.container} started on {state} copy of {writer.volume}, "
                f"but its write {last.write} is on {last.host.name}",
            )

    def _check_overlap(self, writer):
        """As documented, only an application keeps start-first and its canaries. A database stops first."""
        container = writer.container
        if (service := self._world.snapshot.services.get(container.service_id)) is None or service.hook_run:
            return
        definition = get_definition(service)
        if "database" not in definition and {"order", "update-canary"} & definition.keys():
            return
        for other in self._running:
            if (other.service_id, other.slot, other.host) == (service.id, container.slot, container.host):
                raise Violation("single-writer", f"{container} started while {other} writes to its data")

    def check_durability(self):
        for write, (volume, host) in self._newest.items():
            if host.volumes.read(volume) != write and not any(
                write in other.volumes.read_all() for other in self._world.hosts
            ):
                raise Violation("durability", f"write {write} to {volume} on {host.name} is on no disk")

    # -- the store -------------------------------------------------------------------------------------------
    def check_entry(self, entry):
        for _, service in entry.get_changed(Kind.SERVICE):
            if service and service.spec.name in self._only_slots and _opts_out(get_definition(service)):
                del self._only_slots[service.spec.name]
        for old, new in entry.get_changed(Kind.NODE):
            if old and new and old.spec.availability is not new.spec.availability:
                self._follow_availability(entry, old, new)
        for old, new in entry.get_changed(Kind.VOLUME):
            if new is not None and new.id in self.volumes:
                self._follow_move(entry, old, new)
                self._follow_restore(entry, old, new)
        for old, task in entry.get_changed(Kind.TASK):
            if task and any(map(is_unlabeled, entry.after.template_of(task).spec.container.mounts)):
                self._follow_task(entry.after, old, task)

    def _follow_availability(self, entry, old, node):
        """A plain drain tries to carry the copy of each running proxy and only replica. A reboot doesn't."""
        snapshot = entry.after
        if old.spec.availability is Availability.DRAIN:
            self._activated_at[node.id] = self._world.loop.now
        is_plain = node.spec.availability is Availability.DRAIN and not node.spec.labels
        if not is_plain or node.status.state is NodeState.DOWN or len(snapshot.nodes) < 2:
            return
        if get_node_reboot(snapshot, node.id):
            if node.carried:
                raise Violation("drain-carries", f"the reboot of {node.called} carries {[*node.carried]}")
            return
        for container, writer in self._running.items():
            task, service = snapshot.tasks.get(container.task_id), snapshot.services.get(container.service_id)
            if not (task and service and task.node_id == node.id and task.is_desired and task.is_ready):
                continue
            definition = get_definition(service)
            is_current = task.template_version == service.template_version
            is_proxy = get_image_kind(definition["image"]) == PROXY_IMAGE and "opt-out" not in definition
            is_only = task.id in self._staying and _is_only_replica(snapshot, service, task.slot)
            is_excluded = definition.get("port") == "host" or service.hook_run or not is_current
            if (is_proxy or is_only) and not is_excluded and writer.volume not in node.carried:
                raise Violation("drain-carries", f"the drain of {node.called} ignores {writer.volume}")

    def _check_drain_move(self, entry, volume):
        node = entry.before.nodes[volume.primary_node]
        self._world.counts["volumes that a drain carried"] += volume.id in node.carried
        since = self._world.loop.now - self._activated_at.get(node.id, self._world.loop.now)
        if node.spec.availability is not Availability.DRAIN and since > CANCELLATION_TIME:
            raise Violation("drain-carries", f"{volume.id} left {node.called}, whose drain was canceled")

    def _follow_task(self, snapshot, old, task):
        if old is None:
            self._replicas[task.id] = self._identify(snapshot, task)
            if not _has_opt_out(snapshot.template_of(task).spec.container):
                self._staying.add(task.id)
        is_assigned = task.node_id and not (old and old.node_id)
        if (old is None or is_assigned) and not self._stays(snapshot, *self._replicas[task.id]):
            self._staying.discard(task.id)
        if is_assigned and (node_id := self._destinations.pop(self._replicas[task.id], None)):
            self._check_follows(snapshot, task, node_id)

    def _identify(self, snapshot, task):
        """Return the replica whose data the task uses. An only replica's hook uses that of the replica."""
        name, service = snapshot.template_of(task).service_name, snapshot.services.get(task.service_id)
        if service and service.hook_run:
            owner = snapshot.services.get(service.hook_run.service_id)
            if owner and get_definition(owner)["replicas"] == 1:
                return owner.spec.name, min(_list_slots(snapshot, owner), default=1)
            return name, task.slot
        only = self._only_slots.get(name, 1)
        if service and task.slot == 1 and only not in _list_slots(snapshot, service):
            # A service that was scaled to zero starts again with slot 1, which takes over the data.
            self._last_writers[name, 1] = self._last_writers.pop((name, only), [])
            self._only_slots[name] = 1
        return name, task.slot

    def _stays(self, snapshot, name, slot):
        service = snapshot.get_by_name(Kind.SERVICE, name)
        if service is None or service.hook_run or _opts_out(definition := get_definition(service)):
            return False
        return (
            "database" in definition
            or self._only_slots.get(name) == slot
            or _is_only_replica(snapshot, service, slot)
        )

    def _follow_move(self, entry, old, new):
        if old is None or old.move is None:
            return
        source, target = map(self._world.find_host, (old.primary_node, old.move.target))
        if old.move.phase is MovePhase.COPYING:
            self._sharers[new.id] = {
                writer.replica
                for container, writer in self._running.items()
                if (writer.volume, writer.host) == (new.id, source)
                and (task := entry.before.tasks.get(container.task_id))
                and task.is_desired
            }
        if new.move is not None or new.primary_node != old.move.target:
            return
        self._world.counts["moves of unlabeled volumes"] += 1
        if old.move.is_drain:
            self._check_drain_move(entry, old)
        self._left_behind[source, new.id] = source.volumes.read(new.id)
        self._hand_over(new.id, source, target, source.volumes.read(new.id))
        for replica in sorted(self._sharers.pop(new.id, ())):
            tasks = [
                task
                for task in entry.after.tasks.values()
                if task.is_desired and not task.state.is_terminal and self._replicas.get(task.id) == replica
            ]
            for task in tasks:
                if task.node_id:
                    self._check_follows(entry.after, task, target.id)
            if tasks and not any(task.node_id for task in tasks):
                self._destinations[replica] = target.id

    def _check_follows(self, snapshot, task, node_id):
        """A replica that doesn't stay with its data still fails over if the destination has become unusable."""
        node = snapshot.nodes[node_id]
        if task.node_id != node_id and node.is_responsive and node.spec.availability is Availability.ACTIVE:
            name, slot = self._replicas[task.id]
            raise Violation(
                "shared-copy",
                f"the copy of {name}.{slot} moved to {node.called}, "
                f"but its task is on {snapshot.nodes[task.node_id].called}",
            )
        self._world.counts["replicas that followed a move"] += 1

    def _follow_restore(self, entry, old, new):
        restore = old and old.restore
        if new.restore and (not restore or restore.id != new.restore.id):
            node = entry.before.nodes.get(new.primary_node)
            was_down = node is not None and node.status.state is NodeState.DOWN
            self._restore_sources[new.id] = self._world.find_host(new.primary_node), was_down
        if not restore or new.restore or new.restore_result.error:
            return
        self._world.counts["restores of unlabeled volumes"] += 1
        (source, was_down), target = self._restore_sources[new.id], self._world.find_host(restore.target)
        self._newest.pop(self._heads.get((source, new.id)), None)  # the user has asked to replace it
        if was_down and source is not target:
            self._abandoned[source, new.id] = entry.after.version
        restored = self._world.ledger.backups[restore.backup.id][1]
        for writer in self._hand_over(new.id, source, target, restored):
            writer.write = restored

    def _hand_over(self, volume, source, target, write):
        """Make the target's copy the successor of the source's, and return the writers that this concerns."""
        if (found := target.volumes.read(volume)) != write:
            raise Violation("durability", f"{volume} on {target.name} is at write {found} instead of {write}")
        self._heads[source, volume] = STALE
        self._heads[target, volume] = write
        writers = [writer for writers in self._last_writers.values() for writer in writers]
        writers = [writer for writer in writers if (writer.volume, writer.host) == (volume, source)]
        for writer in writers:
            writer.host = target
        return writers


def _opts_out(definition):
    return "opt-out" in definition or get_image_kind(definition["image"]) == PROXY_IMAGE


def _has_opt_out(spec):
    """During an update, a task can have an opt-out that its service no longer has."""
    is_labeled = any(mount.labels.get(STICKY_LABEL) == "false" for mount in spec.mounts)
    return is_labeled or get_image_kind(spec.image) == PROXY_IMAGE


def _list_slots(snapshot, service):
    return {task.slot for task in snapshot.tasks_of(service.id).values() if task.is_desired}


def _is_only_replica(snapshot, service, slot):
    definition = get_definition(service)
    return (
        definition["replicas"] == 1 and not _opts_out(definition) and _list_slots(snapshot, service) <= {slot}
    )
