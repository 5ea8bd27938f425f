"""Controller that rolls out new secret and config versions to services.

Driven by manager/loops/leader_loop.py.
"""

from collections.abc import Iterable, Iterator, Sequence

from manager.loops.leader_loop import NEVER, Proposal, StoreDelta, WorkQueue
from manager.orchestrator.secret_versions.plan import plan_version_gc, plan_version_rollout
from manager.queries.services.secret_versions import find_outdated_references, resolve_file_reference
from manager.store.snapshot import DataKey, Snapshot
from shoal_common.aio.clock import Clock
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Secret, Service
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind

GC_KEY = ""
"""Queue key that triggers garbage collection of old versions. All other keys are service IDs."""


class SecretVersionController:
    name = "secret version controller"
    tables = ("services", "secrets", "configs")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._queue = WorkQueue[Id]()
        self._deferred_until: dict[Id, float] = {}
        """Per-service deadline for a client to apply a new version before the controller does."""
        self._first_seen: dict[DataKey, float] = {}
        """Monotonic time at which this leader first saw each version that has a rollout delay."""

    @property
    def next_deadline(self) -> float:
        return min(self._deferred_until.values(), default=NEVER)

    def on_change(self, snapshot: Snapshot, delta: StoreDelta | None) -> None:
        """Enqueue the consumers of changed secrets and configs, and any changed services.

        A changed service may reference an old version.
        """
        if delta is None:
            return
        for kind, ids in ((Kind.SECRET, delta.changes.secrets), (Kind.CONFIG, delta.changes.configs)):
            for file_id in sorted(ids):
                self.enqueue(sorted(snapshot.users_of(kind, file_id)))
        self.enqueue(
            service_id for service_id in sorted(delta.changes.services) if service_id in snapshot.services
        )

    def can_defer(self, service: Service) -> bool:
        container = service.spec.task_template.container
        return not container.secrets and not container.configs

    def resync(self, snapshot: Snapshot) -> None:
        latest_versions: set[DataKey] = set()
        consumers: set[Id] = set()
        for kind, file in _iter_secrets_and_configs(snapshot):
            if file.versions.number > 1:
                latest_versions.add((file.id, file.versions.number))
                consumers.update(snapshot.users_of(kind, file.id))
        self._first_seen = {
            key: seen_at for key, seen_at in self._first_seen.items() if key in latest_versions
        }
        self.enqueue(sorted(consumers))
        # Garbage can only exist once a secret or config has more than one version.
        if latest_versions:
            self.enqueue([GC_KEY])

    def enqueue(self, keys: Iterable[Id]) -> None:
        self._queue.add(keys)

    def dequeue(self, limit: int) -> list[Id]:
        now = self._clock.monotonic()
        expired = [service_id for service_id, deadline in self._deferred_until.items() if deadline <= now]
        for service_id in expired:
            del self._deferred_until[service_id]
        self._queue.add(expired)
        return self._queue.pop_batch(limit)

    def plan(self, snapshot: Snapshot, keys: Sequence[Id]) -> Proposal:
        service_ids = []
        for service_id in keys:
            service = snapshot.services.get(service_id)
            if service is not None and not self._defer_if_needed(snapshot, service):
                service_ids.append(service_id)
        updates = plan_version_rollout(snapshot, service_ids)
        self.enqueue(updates.deferred)
        if GC_KEY in keys:
            # Only a resync collects garbage, so that isn't missed work.
            changes = [*updates.changes, *plan_version_gc(snapshot)]
            return Proposal(changes, is_missed=None if updates.changes else False)
        return Proposal(updates.changes)

    def _defer_if_needed(self, snapshot: Snapshot, service: Service) -> bool:
        """Defer the rollout and return True if the client that created the version may still update the
        service.

        This avoids updating the service twice.
        """
        deadline = 0.0
        for reference, _ in find_outdated_references(snapshot, service.spec.task_template):
            file = resolve_file_reference(snapshot, reference)
            if file is not None:
                deadline = max(deadline, self._get_rollout_deadline(file))
        if deadline <= self._clock.monotonic():
            self._deferred_until.pop(service.id, None)
            return False
        self._deferred_until[service.id] = deadline
        return True

    def _get_rollout_deadline(self, file: Secret | Config) -> float:
        """Return the monotonic time at which the latest version is rolled out automatically.

        The delay restarts after a leader change.
        """
        if not file.versions.follow_after:
            return 0.0
        first_seen = self._first_seen.setdefault((file.id, file.versions.number), self._clock.monotonic())
        return first_seen + file.versions.follow_after / SECOND


def _iter_secrets_and_configs(snapshot: Snapshot) -> Iterator[tuple[Kind, Secret | Config]]:
    yield from ((Kind.SECRET, secret) for secret in snapshot.secrets.values())
    yield from ((Kind.CONFIG, config) for config in snapshot.configs.values())
