"""Invariants of the stored state, checked after every log entry."""

from collections import Counter

from shoal_common.api.changes import Put, RecordRequest
from shoal_common.api.objects import Config, Endpoint, Network, Service
from shoal_common.api.services.schedules import RunState
from shoal_common.api.states import Kind, TaskState
from testkit.invariants import check_disruption_budget, check_stateful_identity
from tests.sim.invariants.violation import Violation


class StoreChecker:
    def __init__(self):
        self.assigned_at = {}
        """The index at which each task was assigned to its node."""
        self.stateful_tasks = set()
        self.outage_snapshots = {}
        """For each node, the snapshot in which its latest outage was recorded."""
        self.became_sidecar = {}
        """For each sidecar, the snapshot before it was bound to its main service."""
        self.joined_mains = set()
        """The sidecars that have since had a task on the node of a main task."""
        self._seen = set()
        self._runs = {}

    def check_entry(self, entry):
        for change in entry.changes:
            match change:
                case RecordRequest(request_id=key):
                    self._check_once(f"request {key} was executed")
                case Put(object=Service() | Network() | Config() as created, base=0):
                    self._check_once(f"object {created.id} was created")
        tasks, services = list(entry.get_changed(Kind.TASK)), list(entry.get_changed(Kind.SERVICE))
        for old, new in tasks:
            if new is not None:
                self._check_task(entry.after, old or new, new)
                if new.main_task_id and new.node_id and not (old and old.node_id):
                    self.joined_mains.add(new.service_id)
        for old, new in entry.get_changed(Kind.NODE):
            if old and new and new.status.outage and not old.status.outage:
                self.outage_snapshots[new.id] = entry.after
        for old, service in services:
            if service and service.extensions.companion_of != (old.extensions.companion_of if old else ""):
                self.became_sidecar[service.id] = entry.before
                self.joined_mains.discard(service.id)
            if service is not None and service.runs is not None:
                self._check_runs(service)
        if tasks or services:
            _check_allocations(entry.after)
            _check("unique-identity", check_stateful_identity, entry.after)
        _check("disruption-budget", check_disruption_budget, entry.before, entry.after)

    def _check_once(self, event):
        if event in self._seen:
            raise Violation("exactly-once", f"{event} twice")
        self._seen.add(event)

    def _check_task(self, snapshot, old, new):
        if (
            new.state < old.state
            or new.assigned_state < old.assigned_state
            or old.node_id not in ("", new.node_id)
        ):
            raise Violation("task-lifecycle", f"a task went from {old} to {new}")
        if new.node_id and new.id not in self.assigned_at:
            self.assigned_at[new.id] = snapshot.version
            if snapshot.template_of(new).stateful:
                self.stateful_tasks.add(new.id)

    def _check_runs(self, service):
        if sum(run.state is RunState.RUNNING for run in service.runs.recent) > 1:
            raise Violation("exactly-once", f"two runs of {service.spec.name} overlap")
        for run in service.runs.recent:
            if (
                run.iteration
                and run.due
                and self._runs.setdefault((service.id, run.due), run.iteration) != run.iteration
            ):
                raise Violation("exactly-once", f"{service.spec.name} ran twice for due time {run.due}")


def _check(invariant, check, *snapshots):
    try:
        check(*snapshots)
    except AssertionError as error:
        raise Violation(invariant, error) from None


def _check_allocations(snapshot):
    owners = {}
    for resource, owner in (*_iter_service_resources(snapshot), *_iter_task_resources(snapshot)):
        if owners.setdefault(resource, owner) != owner:
            raise Violation("unique-allocation", f"{resource} belongs to {owners[resource]} and {owner}")
    versions = Counter(
        ((task.service_id, task.slot or task.node_id), task.template_version)
        for task in snapshot.tasks.values()
        if TaskState.READY < task.desired_state <= TaskState.COMPLETE
        and not task.state.is_terminal
        and not task.canary_of
        and not ((original := snapshot.tasks.get(task.stands_in_for)) and not original.state.is_terminal)
    )
    for (slot, _), count in versions.items():
        if count > 2:  # a move adds one
            raise Violation("task-lifecycle", f"slot {slot} has {count} tasks of one version that may run")
    for slot, count in Counter(slot for slot, _ in versions).items():
        if count > 2:  # a start-first update adds one
            raise Violation("task-lifecycle", f"slot {slot} has {count} versions that may run")


def _iter_service_resources(snapshot):
    for network in snapshot.networks.values():
        if network.subnet:
            yield ("subnet", network.subnet), network.id
    for service in snapshot.services.values():
        endpoint = service.endpoint or Endpoint()
        for vip in endpoint.virtual_ips:
            for role, address in (("", vip.addr), *vip.role_addrs.items()):
                if address:
                    yield ("address", vip.network_id, address), (service.id, role)
        for port in endpoint.ports:
            if port.publish_mode != "host":
                yield ("port", port.protocol, port.published_port), service.id


def _iter_task_resources(snapshot):
    for task in snapshot.tasks.values():
        if task.state.is_terminal:
            continue
        template = snapshot.template_of(task)
        # The tasks of a stateful replica share its address, which they keep when the option is turned off.
        for attachment in task.attachments:
            yield (
                ("address", attachment.network_id, attachment.address),
                (task.service_id, task.slot or task.id),
            )
        # A prepared task may wait for the task that has its port. `ContainerChecker` checks that it does.
        is_due = (
            task.state >= TaskState.ASSIGNED and TaskState.READY < task.desired_state <= TaskState.COMPLETE
        )
        for port in template.host_ports if is_due or task.state > TaskState.READY else ():
            yield ("host port", task.node_id, port.protocol, port.published_port), task.id
        for resource in task.resources:
            yield ("resource", task.node_id, resource.kind, resource.value), task.id
