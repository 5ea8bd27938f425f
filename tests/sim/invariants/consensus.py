"""Invariants of the replicated log: Raft's safety properties, identical replicas, and bounded leadership.

The first manager to apply an entry defines the reference state, which the world's entry checkers then check.
"""

import zlib
from typing import NamedTuple

from manager.raft.core.configuration import MemberId
from manager.raft.core.state import Leader
from manager.raft.proposer import StoreMachine
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import RecordRequest, decode_entry
from tests.sim.invariants.violation import Violation
from tests.sim.raft_checks import Checks

TABLES = (
    *("cluster", "nodes", "services", "tasks", "networks", "secrets", "configs", "volumes", "revisions"),
    *(
        "deployments",
        "environments",
        "claims",
        "copies",
        "templates",
        "template_versions",
        "requests",
        "request_order",
        "requests_seen",
        "indexes",
    ),
)
FULL_COMPARISON_INTERVAL = 32
"""In entries. The objects that an entry changed are compared every time."""
MAX_ENTRIES = 10_000
"""A run needs a few hundred. A controller that writes in a loop would keep it from ever ending."""
MAX_DEPOSED_TIME = 1.5
"""Seconds for which a deposed leader's controllers may keep running."""
MAX_TICKS_WITHOUT_QUORUM = 20
"""Two election timeouts on a slow clock, with a margin."""


class Entry(NamedTuple):
    """A committed change set that the store accepted."""

    before: Snapshot
    after: Snapshot
    changes: tuple
    commands: list
    """The user commands that it carries out."""

    def get_changed(self, kind):
        """Yield (old, new) for each object of this kind that changed. Either may be None."""
        for object_id in sorted(_get_changed_ids(self.after).get(kind, ())):
            yield self.before.get(kind, object_id), self.after.get(kind, object_id)


def _get_changed_ids(snapshot):
    last = snapshot.last_changes
    return last.ids if last is not None and last.index == snapshot.version else {}


class ConsensusChecker:
    def __init__(self, world):
        self.raft = Checks()
        self.latest = EMPTY_SNAPSHOT
        self._world = world
        self._applied = {}
        self._since = {}

    def check_applied(self, name, payload, rejection, before, after):
        index = after.version
        if index > MAX_ENTRIES:
            raise Violation("convergence", f"the log keeps growing: {_get_changed_ids(after)}")
        if index not in self._applied:
            self._applied[index] = (payload, rejection, after)
            self.latest = after
            self._world.log(f"entry {index} {zlib.crc32(payload):08x} {rejection or ''}")
            if rejection is None:
                self._check_entry(decode_entry(payload).changes, before, after)
            return
        first_payload, first_rejection, reference = self._applied[index]
        if (payload, rejection) != (first_payload, first_rejection):
            raise Violation("identical-replicas", f"{name} applied a different entry {index}: {rejection}")
        if index % FULL_COMPARISON_INTERVAL == 0:
            self.check_state(name, after)
        for kind, ids in _get_changed_ids(after).items():
            if any(after.get(kind, key) != reference.get(kind, key) for key in ids):
                raise Violation("identical-replicas", f"a {kind} differs on {name} after entry {index}")

    def _check_entry(self, changes, before, after):
        world = self._world
        for change in changes if world.is_tracing else ():
            world.print(f"    {_describe(change, before, after)}")
        keys = [change.request_id for change in changes if isinstance(change, RecordRequest)]
        entry = Entry(before, after, changes, [world.requests[key] for key in keys if key in world.requests])
        for checker in world.entry_checkers:
            checker.check_entry(entry)

    def check_state(self, name, snapshot):
        if snapshot.version not in self._applied:
            raise Violation(
                "identical-replicas", f"{name} is at entry {snapshot.version}, which nobody applied"
            )
        for table in TABLES:
            if getattr(snapshot, table) != getattr(self._applied[snapshot.version][2], table):
                raise Violation("identical-replicas", f"{table} differ on {name} at entry {snapshot.version}")

    def check_acknowledged(self, version, local):
        if self._applied and version > min(self.latest.version, local.version):
            raise Violation("linearizability", f"entry {version} was acknowledged before it was applied")

    def check_leaders(self):
        """Called periodically. Neither a leader nor its controllers may outlast its quorum for long."""
        world, previous, self._since = self._world, self._since, {}
        for host in world.hosts:
            if host.manager is None or not host.daemon.is_running:
                continue
            leadership = host.manager.leadership.value
            if host.manager._leader_watch.get_leader_state() is not None and not leadership.is_established:
                key, limit = f"{host.name} runs controllers without leadership", MAX_DEPOSED_TIME
            elif leadership.is_me and not self._has_quorum(host):
                key, limit = (
                    f"{host.name} leads without a quorum",
                    MAX_TICKS_WITHOUT_QUORUM * world.settings.tick + 1.5,
                )
            else:
                continue
            self._since[key] = previous.get(key, world.loop.now)
            if world.loop.now - self._since[key] > limit:
                raise Violation("bounded-leadership", f"{key} for over {limit} s")

    def _has_quorum(self, leader):
        voters = leader.daemon.raft.configuration.value.voters
        up = [host for host in self._world.hosts if host.manager is not None and host.id in voters]
        return 2 * sum(self._world.network.is_linked(leader.id, host.id) for host in up) > len(voters)


def _describe(change, before, after):
    """Summarize a change for the trace."""
    item = getattr(change, "object", change)
    task = after.tasks.get(getattr(item, "id", "")) or before.tasks.get(getattr(item, "id", ""))
    if task is None:
        return repr(getattr(item, "status", None) or getattr(item, "update_status", None) or item)[:700]
    snapshot = after if task.id in after.tasks else before
    node = snapshot.nodes.get(task.node_id)
    return (
        f"{type(change).__name__} {snapshot.template_of(task).service_name}.{task.slot}.{task.id} "
        f"v{task.template_version} on {node and node.called}: {task.state.api_name}"
        f"{'' if task.status.ready else ' (unready)'}, desired {task.desired_state.api_name} {task.status.err}"
    )


class ManagerObserver(StoreMachine):
    """The state machine of one manager process, which reports what its Raft member does."""

    def __init__(self, world, daemon, store):
        super().__init__(store)
        self._world = world
        self._daemon = daemon
        self._name = daemon.host.name
        self._observed_store = store
        self._commit = None
        self._led_term = 0

    def apply(self, index, payload):
        before = self._observed_store.snapshot
        result = super().apply(index, payload)
        with self._world.checking():
            after = self._observed_store.snapshot
            self._world.consensus.check_applied(self._name, payload, result.refusal, before, after)
        return result

    def begin_restore(self):
        return _Restoration(super().begin_restore(), self._check_restored)

    def _check_restored(self):
        with self._world.checking():
            self._world.consensus.check_state(self._name, self._observed_store.snapshot)

    def on_persist(self, write):
        with self._world.checking():
            self._world.consensus.raft.holds(MemberId(self._name), self._daemon.raft._core, write.entries)

    def on_iteration(self):
        core, checks = self._daemon.raft._core, self._world.consensus.raft
        state = core.state
        if state.log.commit != self._commit:
            previous = state.log.snapshot.index if self._commit is None else self._commit
            self._commit = state.log.commit
            with self._world.checking():
                checks.commits(MemberId(self._name), core, previous)
        if self._led_term != state.term and isinstance(state.role, Leader):
            self._led_term = state.term
            self._world.log(f"{self._name} leads term {state.term}")
            self._world.counts["elections"] += 1
            with self._world.checking():
                checks.leads(MemberId(self._name), core)


class _Restoration:
    def __init__(self, inner, on_finish):
        self.feed = inner.feed
        self._inner = inner
        self._on_finish = on_finish

    def finish(self):
        self._inner.finish()
        self._on_finish()
