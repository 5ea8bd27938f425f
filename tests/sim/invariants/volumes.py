"""Invariants of sticky volumes: no lost write, no second writer, and no start on an empty or stale copy.

Every container writes to its volumes when it starts, once a second and when it exits. The ledger remembers
the last acknowledged write of each volume. Only three events may change what a volume must contain: a
failover to its replica, a restore, and a user's decision to give up its data.

A task may outlive a restore to another node only if its node was already down when the user asked, and the
task has no `--on-disconnect stop` deadline.

`copies` checks the volumes without a label.
"""

from shoal_common.api.commands import RebuildReplica, SetVolumePrimary
from shoal_common.api.states import Kind, NodeState
from shoal_common.api.storage.volumes import EMPTY_BACKUP, RestorePhase, find_previous_files
from tests.sim.invariants.violation import Violation
from tests.sim.services import is_unlabeled
from tests.sim.storage import CORRUPT, EMPTY, write_contents

ANY = None
DATA_LOSS_COMMANDS = (SetVolumePrimary, RebuildReplica)


class Ledger:
    def __init__(self, world):
        self.backups = {}
        """The repository: (entry, write) by backup ID."""
        self._world = world
        self._writes = 0
        self._expected = {}
        self._writers = {}
        self._loaders = {}
        """For each volume, the containers that an unfinished restore started. It may discard their writes."""
        self._loading_since = {}
        """For each volume, the index from which an unfinished restore has let tasks be placed."""
        self._snapshots = {}
        self._replaced = {}
        """The last write that each restore replaced, by volume and restore ID."""
        self._abandoned = {}
        """For each volume, the index at which a user last chose its primary node, and that node."""
        self._was_lost = {}
        """For each volume, whether its primary node was down or removed when its last restore began."""

    def record_snapshot(self, name, taken_at, write):
        self._snapshots[name, taken_at] = write

    def is_unverified(self, name):
        """Return True if a user has chosen the volume's node, and no task has started there since."""
        return self._expected.get(name, EMPTY) is ANY

    def is_abandoned(self, container, name=None):
        """Return True if a user moved the volume away although this task may have been running."""
        for volume in [name] if name else _get_volumes(container):
            for index, node_id in self._abandoned.get(volume, ()):
                if (
                    self._world.store_checker.assigned_at[container.task_id] < index
                    and container.node_id != node_id
                ):
                    return True
        return False

    # -- containers ------------------------------------------------------------------------------------------
    def on_start(self, container):
        for name in _get_volumes(container):
            if self.is_abandoned(container, name):
                continue
            writers = self._writers.setdefault(name, [])
            for other in writers:
                # Replicas and hooks on one node may share a volume, but two tasks of one replica may not.
                is_same_slot = (other.service_name, other.slot) == (container.service_name, container.slot)
                if (other.host is not container.host or is_same_slot) and not self.is_abandoned(other, name):
                    raise Violation("single-writer", f"{container} started while {other} writes to {name}")
            writers.append(container)
            self._write(name, container, "current-volume")

    def on_exit(self, container):
        for name in _get_volumes(container):
            if container in self._writers.get(name, ()):
                self._writers[name].remove(container)
                self._write(name, container)

    def write_all(self):
        for name, writers in self._writers.items():
            for container in writers:
                self._write(name, container)

    def _write(self, name, container, invariant="durability"):
        host, volume = container.host, self._world.snapshot.volumes.get(name)
        # A task that the restore placed can start just after the restore has left that phase.
        since = self._loading_since.get(name)
        was_placed = since is not None and self._world.store_checker.assigned_at[container.task_id] >= since
        if was_placed or _is_loading(volume):
            self._loaders.setdefault(name, set()).add(container)
        if container in self._loaders.get(name, ()) or self.is_abandoned(container, name):
            return
        self._check_copy(name, host, invariant, container)
        if not host.is_disk_full:
            self._expected[name] = self._writes = self._writes + 1
            write_contents(host.volumes.get_path(name), self._writes, host.clock.wall())
            self._world.counts["volume writes"] += 1

    def _check_copy(self, name, host, invariant, subject):
        expected, found = self._expected.get(name, EMPTY), host.volumes.read(name)
        if expected is not ANY and found != expected:
            state = {EMPTY: "empty", CORRUPT: "corrupt"}.get(found, f"at write {found}")
            raise Violation(invariant, f"{subject}: {name} is {state}, but write {expected} was acknowledged")

    # -- the store -------------------------------------------------------------------------------------------
    def check_entry(self, entry):
        is_chosen = any(isinstance(command, DATA_LOSS_COMMANDS) for command in entry.commands)
        for old, new in entry.get_changed(Kind.VOLUME):
            name, primary = (new or old).id, new.primary_node if new else ""
            has_moved = primary != (old.primary_node if old else "")
            is_restoring = old is not None and old.restore is not None
            if new is None or new.restore is None:
                self._loaders.pop(name, None)
                self._loading_since.pop(name, None)
            elif _is_loading(new):
                self._loading_since.setdefault(name, entry.after.version)
            if new and new.restore and not (is_restoring and old.restore.id == new.restore.id):
                node = entry.before.nodes.get(primary)
                self._was_lost[name] = node is None or node.status.state is NodeState.DOWN
            if has_moved and is_restoring:
                self._check_restore_leaves_no_writer(old, entry.before)
            if has_moved and (is_chosen or (is_restoring and self._may_abandon(old))):
                self._abandoned.setdefault(name, []).append((entry.after.version, primary))
            if old and new and new.last_failover != old.last_failover:
                self._check_failover(new, is_chosen=is_chosen)
            elif has_moved and is_chosen:
                self._expected[name] = ANY
            elif is_restoring and new and new.restore is None and not new.restore_result.error:
                self._record_restore(old, entry.after)
            elif has_moved and old and old.move:
                self._world.counts["volume moves"] += 1
            if new is not None:
                self.check_primary(new)

    def _may_abandon(self, volume):
        """Return True if a restore may leave tasks behind, including one that was loading a failed dump."""
        return self._was_lost[volume.id] or bool(volume.restore.previous_primary)

    def _check_restore_leaves_no_writer(self, volume, snapshot):
        for writer in self._writers.get(volume.id, ()):
            if writer.node_id != volume.primary_node or self.is_abandoned(writer, volume.id):
                continue
            task = snapshot.tasks.get(writer.task_id)
            has_deadline = task is not None and task.status.fence_timeout and task.node_id in snapshot.nodes
            if has_deadline or not self._may_abandon(volume):
                raise Violation("single-writer", f"{volume.id} was restored elsewhere while {writer} writes")

    def _record_restore(self, volume, after):
        name, restore = volume.id, volume.restore
        if any(other.restore and other.restore.id == restore.id for other in after.volumes.values()):
            raise Violation("durability", f"{name} was released before the other volumes of its restore")
        self._replaced[name, restore.staging_id] = self._expected.get(name, EMPTY)
        if previous := find_previous_files(volume.previous_files, restore.backup.id):
            self._expected[name] = self._replaced[name, previous.id]
            self._world.counts["undone restores"] += 1
        elif restore.service_name and restore.phase is RestorePhase.LOADING:
            self._expected[name] = ANY  # the primary has loaded the dump, and replication is not simulated
        else:
            self._expected[name] = (
                EMPTY if restore.backup == EMPTY_BACKUP else self.backups[restore.backup.id][1]
            )
        self._world.counts["restores with a service" if restore.service_name else "restores"] += 1

    def _check_failover(self, volume, *, is_chosen):
        """The replica must contain at least the snapshot that the cluster reports it to contain."""
        self._world.counts["manual failovers" if is_chosen else "automatic failovers"] += 1
        if (host := self._world.find_host(volume.primary_node)) is None:
            return
        found, synced = host.volumes.read(volume.id), self._snapshots[volume.id, volume.last_failover.as_of]
        newer = [write for (name, _), write in self._snapshots.items() if name == volume.id]
        if found not in newer[newer.index(synced) :]:
            raise Violation(
                "durability", f"the replica of {volume.id} is at write {found} instead of {synced}"
            )
        for writer in self._writers.get(volume.id, ()):
            if not self.is_abandoned(writer, volume.id):
                raise Violation("single-writer", f"{volume.id} failed over while {writer} writes to it")
        self._expected[volume.id] = found

    def check_primary(self, volume):
        host = self._world.find_host(volume.primary_node)
        if host is not None and volume.restore is None and volume.id not in self._world.copies.volumes:
            self._check_copy(volume.id, host, "durability", f"primary node {host.name}")


def _is_loading(volume):
    return volume and volume.restore and volume.restore.phase in (RestorePhase.LOADING, RestorePhase.UNDOING)


def _get_volumes(container):
    return [mount.source for mount in container.plan.spec.mounts if not is_unlabeled(mount)]
