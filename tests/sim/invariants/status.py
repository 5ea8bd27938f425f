"""Invariants of `shoal status`: it reports exactly the services that do not work, and its remedies are accepted."""

import re

from manager.diagnostics.checks.status import build_cluster_status
from shoal_common.api.specs import replica_count
from shoal_common.api.states import Availability, Kind
from tests.remedies.admission import assert_admitted
from tests.remedies.commands import commands_in
from tests.remedies.selections import assert_selections_agree
from tests.sim.invariants.convergence import explain_outage, find_obstacle, list_services
from tests.sim.services import get_definition

ADVISORY_PROBLEMS = {
    # The outcome of an operation, which stays until the next one.
    *(
        "update_paused",
        "update_rolled_back",
        "rollback_withheld",
        "update_awaiting_promotion",
        "deployment_failed",
    ),
    *("job_failed", "job_missed", "job_always_replaced", "backup_failed", "restore_failed"),
    *("backup_prune_failed", "backup_retention_failed"),
    *("volume_failed_over", "volume_stale_copy", "reboot_halted"),
    # A risk that follows from the user's settings.
    *("two_managers", "volume_failover_not_ready", "volume_drain_blocked", "backup_repository_missing"),
    *("forward_auth_unavailable", "image_update_check_failed"),
}
"""Problems that may be reported although all services work."""
LATER_STEPS = re.compile(r"(`shoal [^`]+`)(?:,| and) then .*?(?=\. |$)", re.MULTILINE)
"""The rest of a sentence that applies only after the user has run its first command."""


def _is_advisory(world, problem):
    if problem.code == "volume_missing":
        return world.ledger.is_unverified(problem.ids[0])  # a user named a node that does not have it
    if problem.code == "volume_empty":
        # As documented, replicas that each have their own copy of a volume don't stay with it.
        services = list_services(world.snapshot)
        return any(
            get_definition(service).get("files-volume") and replica_count(service.spec) > 1
            for service in services
            if problem.title.startswith(f"{service.spec.name}.")
        )
    if problem.code == "volume_replica_outdated":
        # Drained nodes and stale copies can leave no node for a replica. Only a user can change that.
        nodes = world.snapshot.nodes.values()
        active = {node.id for node in nodes if node.spec.availability is Availability.ACTIVE}
        volume = world.snapshot.volumes[problem.ids[0]]
        # Files that a new node brings along may be a user's, and are never overwritten.
        occupied = {host.id for host in world.hosts if volume.id in host.inherited_volumes}
        if volume.replica.size:  # its node has passed the preflight check
            occupied.discard(volume.replica.node_id)
        # The same applies to a stale copy that only a user may remove.
        occupied |= {copy.node_id for copy in volume.stale_copies if not copy.until}
        return active <= {volume.primary_node, *occupied} or problem.reason.startswith("no eligible node")
    return problem.code in ADVISORY_PROBLEMS


class StatusChecker:
    def __init__(self, world):
        self._world = world
        self._checked_commands = set()
        self._read_at = 0
        self.rejected_remedies = []
        """Reported at the end of the run, so that they do not hide a worse violation."""

    def _get_status(self):
        host = self._world.leader or self._world.hosts[0]
        self._read_at = host.clock.wall()
        return build_cluster_status(self._world.snapshot, at=self._read_at)

    def explain_inaccuracy(self):
        """Return a difference between the status and the converged cluster, or an empty string."""
        world, problems = self._world, self._get_status().problems
        services = list_services(world.snapshot)
        for service in services:
            if (reason := explain_outage(world, service)) and not self._is_reported(service, problems):
                return f"{service.spec.name} {reason} ({find_obstacle(world, service)}), but status has {problems}"
        if not any(find_obstacle(world, service) for service in services):
            for problem in problems:
                if not _is_advisory(world, problem):
                    return f"all services work, but status reports {problem.code}: {problem.title}: {problem.reason}"
                world.counts[f"advisory {problem.code}"] += 1
        return ""

    def _is_reported(self, service, problems):
        """A service that waits for another may be reported under that one."""
        name = service.spec.name
        if any(
            service.id in item.ids or name in f"{item.title} {item.reason} {item.context}"
            for item in problems
        ):
            return True
        main = self._world.snapshot.get_by_name(Kind.SERVICE, service.extensions.companion_of)
        return main is not None and self._is_reported(main, problems)

    def check_remedies(self):
        """The real CLI sends each recommended command to the control API, as a dry run."""
        if self._world.leader is None:
            return
        status = self._get_status()
        assert_selections_agree(self._world.snapshot, status, at=self._read_at)
        for problem in (*status.problems, *status.notes):
            texts, fix = [problem.reason, problem.context], problem.remediation
            # "Fix the error, then retry" recommends its command only for later.
            if fix is not None and not fix.text.startswith("Fix the "):
                texts += [fix.text, str(fix.command)]
            for command in commands_in(LATER_STEPS.sub(r"\1", "\n".join(texts))):
                if command not in self._checked_commands:
                    self._checked_commands.add(command)
                    self._check_command(problem, command)

    def _check_command(self, problem, command):
        self._world.counts["remedies checked"] += 1
        try:
            assert_admitted(self._world.snapshot, command)
        except AssertionError as error:
            self.rejected_remedies.append(f"{problem.title}: {error}")
