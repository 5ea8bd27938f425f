"""The healing phase after each round: checks that the cluster converges, and that `status` is accurate.

1. With the faults ended, a service that the user left broken must be reported by `status`.
2. The user undoes only their own changes: drains, bad specs, and removed or stopped services.
3. Every service must then work within the bound, without any other command.
4. `status` may still report what needs a decision, such as a stale copy. Its remedies must be accepted, and
   must leave it clean.
"""

import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from integration.chaos import etcd, workloads
from integration.chaos.history import Invariant
from integration.chaos.user import NoManager
from integration.chaos.world import World
from testkit.waits import scale_for_load

BOUND = 120
"""Seconds that each step may take on an idle machine. It is extended by up to three times under load."""
_ACTIVE_STATES = {"new", "pending", "assigned", "accepted", "preparing", "ready", "starting", "running"}
_DECISIONS = {
    "volume_stale_copy",
    "volume_failover_not_ready",
    "update_rolled_back",
    "deployment_failed",
    "backup_failed",
    "restore_failed",
}
"""Codes of the problems that `status` may report while every service works."""
_UPDATE = ("service", "update", "--detach", "--no-resolve-image")


class NotConverged(Exception):
    """The cluster is in a state from which the run cannot continue."""


def wait_for_none(world: World, find: Callable[[], Sequence[str]], seconds: float = BOUND) -> Sequence[str]:
    """Poll until `find` returns nothing. On timeout, return its last result."""
    start, previous = time.monotonic(), None
    while True:
        world.injector.reconcile()
        try:
            found = find()
        except OSError as error:
            found = [str(error)]
        if not found or time.monotonic() - start > min(scale_for_load(seconds), 3 * seconds):
            return found
        if found != previous:
            world.history.record(f"waiting: {'; '.join(found)}")
        previous = found
        time.sleep(1)


class Healing:
    def __init__(self, world: World) -> None:
        self._world, self._user, self._history = world, world.user, world.history

    def run(self) -> None:
        self._require(lambda: list(self._find_unready_nodes()))
        if unreported := wait_for_none(self._world, self._find_unreported_outages):
            self._history.report(Invariant.ACCURATE_STATUS, f"status is clean, but {'; '.join(unreported)}")
        self._require(lambda: [*self._undo_user_changes()] or [*self._find_unconverged()])
        if problems := wait_for_none(self._world, self._apply_remedies):
            self._history.report(Invariant.ACCURATE_STATUS, f"status is not clean: {'; '.join(problems)}")
        elif (result := self._user.run("status")).code != 0:
            self._history.report(Invariant.ACCURATE_STATUS, f"status is not clean: {result.output}")

    def _require(self, find: Callable[[], Sequence[str]]) -> None:
        if found := wait_for_none(self._world, find):
            self._history.report(Invariant.CONVERGENCE, "; ".join(found))
            raise NotConverged

    def _list_problems(self) -> Sequence[Mapping[str, Any]]:
        status = self._user.get("/shoal/status")
        if not status["Leader"]:
            raise NoManager(status["Troubles"][0]["Title"])
        return status["Troubles"]

    # -- convergence -----------------------------------------------------------------------------------------
    def _find_unready_nodes(self) -> Iterator[str]:
        for name, node in self._user.list_nodes().items():
            reachability = node.get("ManagerStatus", {}).get("Reachability")
            if node["Status"]["State"] != "ready":
                yield f"node {name} is {node['Status']['State']}"
            elif reachability != ("reachable" if node["Spec"]["Role"] == "manager" else None):
                yield f"{node['Spec']['Role']} {name} is {reachability or 'not a Raft member'}"

    def _find_outages(self, services: Mapping[str, Any]) -> Iterator[str]:
        """Yield what the clients of the services would notice."""
        for name, ledgers in workloads.LEDGERS.items():
            if name in services and _get_replicas(services[name]):
                yield from (
                    f"{one} is not writing" for one in ledgers if not self._world.witness.is_writing(one)
                )
        if etcd.SERVICE in services and not self._world.etcd.is_writing:
            yield "etcd is not writing"
        recent = self._world.traffic.samples[-8 * len(self._world.cluster.daemons) :]
        for name, daemon in self._world.cluster.daemons.items() if "web" in services else ():
            samples = [sample for sample in recent if sample.via == daemon.address]
            if not samples or any(sample.failed for sample in samples):
                yield f"web does not respond through {name}"

    def _find_unconverged(self) -> Iterator[str]:
        yield from self._find_unready_nodes()
        services = self._user.list_services()
        yield from self._find_outages(services)
        tasks = [task for task in self._user.get("/tasks") if task["Status"]["State"] in _ACTIVE_STATES]
        for name, service in services.items():
            own = [
                task
                for task in tasks
                if task["ServiceID"] == service["ID"] and "Reserve" not in task["Shoal"]
            ]
            states = Counter(f"{task['Status']['State']}/{task['DesiredState']}" for task in own)
            update = service.get("UpdateStatus", {})
            version = workloads.get_environment(service["Spec"]["TaskTemplate"])
            if states != Counter({"running/running": _get_replicas(service)}):
                yield f"{name} has the tasks {dict(states)}"
            elif not all(task["Shoal"]["Ready"] for task in own):
                yield f"{name} has tasks that are not ready"
            elif update.get("State", "completed") not in ("completed", "rollback_completed"):
                yield f"the update of {name} is {update['State']}: {update.get('Message')}"
            elif any(workloads.get_environment(task["Spec"]) != version for task in own):
                yield f"{name} has outdated tasks"
        service_ids = {service["ID"] for service in services.values()}
        yield from (
            f"task {task['ID']} has no service" for task in tasks if task["ServiceID"] not in service_ids
        )
        for volume in self._user.get("/shoal/volumes"):
            yield from (f"{volume['Name']}: {job}" for job in ("Move", "Restore", "Saving") if job in volume)
        for deployment in self._user.get(f"/shoal/stacks/{workloads.STACK}/deployments"):
            if deployment["State"] == "running":
                yield "a deployment is running"

    # -- the user's own changes ------------------------------------------------------------------------------
    def _undo_user_changes(self) -> Iterator[str]:
        """Run the next commands that undo what the user broke, and yield what was still broken."""
        for name, node in self._user.list_nodes().items():
            if node["Spec"]["Availability"] != "active":
                self._user.run("node", "update", "--availability", "active", name)
                yield f"node {name} is drained"
        services = self._user.list_services()
        for name, command in self._world.create_commands.items():
            if name not in services:
                self._user.run(*command)
                yield f"{name} does not exist"
            elif not _get_replicas(services[name]):
                self._user.run("service", "scale", "--detach", "--yes", f"{name}={workloads.REPLICAS[name]}")
                yield f"{name} is stopped"
            elif workloads.has_failing_hook(services[name]):
                self._try_remedies(services[name])
                self._user.run(*_UPDATE, "--pre-start", workloads.READ_HOOK, name)
                yield f"{name} has a failing hook"
        for name, service in services.items():
            if workloads.has_bad_template(service) and not name.endswith(".pre-start"):
                if not self._try_remedies(service):
                    yield f"{name} has a bad spec, which status does not report"
                    continue
                if name in self._world.create_commands:
                    self._user.run(*_UPDATE, *workloads.GOOD_FLAGS, name)
                else:
                    self._world.is_stack_edited = True
                yield f"{name} has a bad spec"
            elif self._is_paused_by_engine_crash(service):
                problems = (
                    one
                    for one in self._list_problems()
                    if one["Code"] in ("update_paused", "rollback_withheld")
                )
                if problem := next((one for one in problems if service["ID"] in one["IDs"]), None):
                    self._run_remedy(problem)
                yield f"an engine crash paused the update of {name}"
        yield from self._make_room_for_rebuilds()
        if self._world.is_stack_edited:
            self._world.drifts.add(workloads.find_partial_deployment(self._user.list_services()))
            self._world.is_stack_edited = self._world.deploy_stack().code != 0
            yield "the stack needs a deployment"

    def _is_paused_by_engine_crash(self, service: Mapping[str, Any]) -> bool:
        """A task that dies with its engine has failed, so the default failure action pauses the update."""
        update = service.get("UpdateStatus", {})
        if update.get("State") not in ("paused", "rollback_paused"):
            return False
        machines = self._world.cluster.machines
        crashed = {
            node["ID"] for name, node in self._user.list_nodes().items() if machines[name].has_engine_crashed
        }
        return any(
            task["ID"] in update["Message"] and task.get("NodeID") in crashed
            for task in self._user.get("/tasks")
        )

    def _make_room_for_rebuilds(self) -> Iterator[str]:
        """Each rebuild leaves a stale copy. A replica with one on every node waits for the user to remove one."""
        nodes = len(self._world.cluster.machines)
        for volume in self._user.get("/shoal/volumes"):
            holders = {copy["Node"] for copy in volume.get("OldCopies", ())}
            if volume["Name"] in etcd.VOLUMES and len(holders) == nodes:
                problems = (one for one in self._list_problems() if one["Code"] == "volume_stale_copy")
                if problem := next((one for one in problems if volume["Name"] in one["IDs"]), None):
                    self._run_remedy(problem)
                    yield f"every node has a stale copy of {volume['Name']}"

    # -- status ----------------------------------------------------------------------------------------------
    def _find_unreported_outages(self) -> Sequence[str]:
        outages = list(self._find_outages(self._user.list_services()))
        return () if not outages or self._list_problems() else outages

    def _try_remedies(self, service: Mapping[str, Any]) -> bool:
        """Run the remedy of the first problem with the service. Return False if there is no problem."""
        problem = next((one for one in self._list_problems() if service["ID"] in one["IDs"]), None)
        if problem is not None:
            self._run_remedy(problem)
        return problem is not None

    def _apply_remedies(self) -> Sequence[str]:
        """Once the services work, run the remedy of one problem that needs a decision. Return what is wrong."""
        if unconverged := [*self._undo_user_changes()] or [*self._find_unconverged()]:
            return unconverged
        problems = self._list_problems()
        if decision := next((problem for problem in problems if problem["Code"] in _DECISIONS), None):
            self._run_remedy(decision)
            if decision["Code"] == "update_rolled_back":
                # A rollback is reported until the next update.
                name = self._user.get(f"/services/{decision['IDs'][0]}")["Spec"]["Name"]
                self._user.run(*_UPDATE, "--env-add", f"VERSION={next(self._world.versions)}", name)
            self._world.is_stack_edited |= decision["Code"] == "deployment_failed"
        return [f"{problem['Code']}: {problem['Title']}: {problem['Reason']}" for problem in problems]

    def _run_remedy(self, problem: Mapping[str, Any]) -> None:
        command = problem.get("Cure", {}).get("Command", "")
        self._history.record(f"status: {problem['Code']}: {problem['Title']}: {problem['Reason']}")
        if not command:
            return
        self._history.counts["remedy"] += 1
        self._world.is_stack_edited |= f"{workloads.STACK}_" in command
        if problem["Code"] == "restore_failed":
            self._world.allow_restore(problem["IDs"][0], shlex.split(command))
        # A remedy that is still waiting for the service to converge has been accepted.
        arguments = shlex.split(command)[1:]
        result = self._user.run(*arguments, timeout=20, stdin=b"y\n")
        # A partitioned node keeps writing after a restore elsewhere, so its copy has unique changes.
        if "volume rm --force" in result.output and self._world.was_down_during_restore(
            arguments[arguments.index("--node") + 1]
        ):
            result = self._user.run(*arguments, "--force", timeout=20)
        if result.code is not None and not result.is_accepted:
            remaining = [one.get("Cure", {}).get("Command") for one in self._list_problems()]
            if command in remaining:
                detail = f"`{command}` for {problem['Code']} failed: {result.output}"
                self._history.report(Invariant.ACCEPTED_REMEDY, detail)


def _get_replicas(service: Mapping[str, Any]) -> int:
    """Return how many tasks should be running. For a hook's job, that is none."""
    return service["Spec"]["Mode"].get("Replicated", {}).get("Replicas", 0)
