"""A replica that waits for the down node that has its data holds up neither an update nor the service."""

from shoal_common.api.specs import replica_count
from shoal_common.api.states import Availability, Kind, NodeState, TaskState, UpdateState
from tests.sim.invariants.violation import Violation

MAX_IDLE_SECONDS = 12


class WaitChecker:
    def __init__(self, world):
        self._world = world
        self._idle_since = {}

    def check_entry(self, entry):
        for old, new in entry.get_changed(Kind.TASK):
            if not (old and new and new.desired_state is TaskState.REMOVE and _serves(entry.before, old)):
                continue
            service = entry.after.services.get(new.service_id)
            if service is None or not replica_count(service.spec) or _has_volume_job(entry.before):
                continue
            waiting, others = self._split_tasks(entry.after, service)
            self._world.counts["checks beside a waiting replica"] += bool(waiting)
            if waiting and not others:
                raise Violation("serving-last", f"{new.id} was removed in favor of a replica that waits")

    def check_updates(self):
        """Called periodically."""
        world, snapshot, previous, self._idle_since = self._world, self._world.snapshot, self._idle_since, {}
        if world.leader is None or _has_volume_job(snapshot):
            return
        for service in snapshot.services.values():
            status = service.update_status
            if not status or status.state not in (UpdateState.UPDATING, UpdateState.ROLLBACK_STARTED):
                continue
            waiting, others = self._split_tasks(snapshot, service)
            if not waiting or service.canaries or service.extensions.pre_start:
                continue
            if len({task.slot for task in others}) >= replica_count(service.spec):
                continue  # the others are surplus
            world.counts["checks beside a waiting replica"] += 1
            images = {snapshot.template_of(task).spec.container.image for task in others}
            is_outdated = images - {service.spec.task_template.container.image}
            if is_outdated and all(_serves(snapshot, task) for task in others):
                key = (service.template_version, *sorted(task.id for task in others))
                self._idle_since[key] = previous.get(key, world.loop.now)
                if world.loop.now > self._idle_since[key] + MAX_IDLE_SECONDS:
                    name = service.spec.name
                    raise Violation("timely-update", f"a waiting replica blocks the update of {name}")

    def _split_tasks(self, snapshot, service):
        """Return the desired tasks of the replicas that wait, and those of the others."""
        waiting, others = [], []
        for task in snapshot.tasks_of(service.id).values():
            if task.is_desired:
                host = self._world.copies.find_required_host(snapshot, service.spec.name, task.slot)
                node = host and snapshot.nodes.get(host.id)
                (waiting if node and node.status.state is NodeState.DOWN else others).append(task)
        return waiting, others


def _serves(snapshot, task):
    node = snapshot.nodes.get(task.node_id)
    is_usable = node is not None and node.is_responsive and node.spec.availability is Availability.ACTIVE
    return is_usable and task.is_desired and task.is_ready


def _has_volume_job(snapshot):
    return any(volume.move or volume.restore for volume in snapshot.volumes.values())
