"""Runs all health checks and returns the cluster's problems, most urgent first. No I/O.

Normal transitions are not problems: task startup, the delay between update batches, node restarts and drains.
The cost is linear in the number of tasks and services that the scan covers. After a scan of a selection (see
`selection`), the status is complete only for those services and for nodes.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from manager.diagnostics.checks.causes import merge_findings
from manager.diagnostics.checks.cluster.console import check_console
from manager.diagnostics.checks.cluster.forecasts import forecast_problems
from manager.diagnostics.checks.cluster.leader_loops import check_leader_controllers
from manager.diagnostics.checks.cluster.maintenance import check_maintenance
from manager.diagnostics.checks.cluster.managers import check_manager_reachability
from manager.diagnostics.checks.cluster.nodes import check_manager_count, check_nodes, check_port_conflicts
from manager.diagnostics.checks.cluster.quarantine import check_quarantined_logs
from manager.diagnostics.checks.cluster.receivers import check_receivers
from manager.diagnostics.checks.cluster.secrets import check_secrets
from manager.diagnostics.checks.cluster.subnets import check_subnets
from manager.diagnostics.checks.cluster.user_certificates import check_user_certificates
from manager.diagnostics.checks.cluster.wireguard import check_wireguard
from manager.diagnostics.checks.ingress.certificates import check_certificates, check_custom_certificates
from manager.diagnostics.checks.ingress.dns_records import check_dns_records
from manager.diagnostics.checks.ingress.requests import check_requests
from manager.diagnostics.checks.ingress.web import (
    check_forward_auth,
    check_ingress_nodes,
    check_open_ports,
    check_traefik_labels,
)
from manager.diagnostics.checks.services.autoscaling import check_autoscaling
from manager.diagnostics.checks.services.disruptions import check_disruption_budgets
from manager.diagnostics.checks.services.host_access import check_host_access
from manager.diagnostics.checks.services.image_updates import check_image_updates
from manager.diagnostics.checks.services.images import (
    check_lost_images,
    check_single_copies,
    check_single_platforms,
)
from manager.diagnostics.checks.services.jobs import check_jobs
from manager.diagnostics.checks.services.lost_tasks import check_lost_tasks
from manager.diagnostics.checks.services.replica_identity import check_replica_identity
from manager.diagnostics.checks.services.roles import check_roles
from manager.diagnostics.checks.services.services import check_networks, check_services
from manager.diagnostics.checks.services.slot_scan import SlotScan, scan_slots
from manager.diagnostics.checks.services.start_order import annotate_blocked_services, append_blocked_note
from manager.diagnostics.checks.services.task_ports import check_task_ports
from manager.diagnostics.checks.stacks.gitops import check_gitops_stacks
from manager.diagnostics.checks.stacks.reserves import add_reserves
from manager.diagnostics.checks.stacks.variables import check_variables
from manager.diagnostics.checks.storage.backups import check_backups
from manager.diagnostics.checks.storage.cluster_backups import check_cluster_backups
from manager.diagnostics.checks.storage.copies import check_separate_copies
from manager.diagnostics.checks.storage.external_volumes import check_external_volumes
from manager.diagnostics.checks.storage.image_volumes import check_image_volumes
from manager.diagnostics.checks.storage.restores import name_restores
from manager.diagnostics.checks.storage.second_servers import check_second_servers
from manager.diagnostics.checks.storage.volume_replicas import check_volume_replicas
from manager.diagnostics.checks.storage.volumes import check_volumes
from manager.diagnostics.problem import Problem
from manager.load.utilization_history import Forecast
from manager.store.memo import cache_latest
from manager.store.snapshot import Snapshot
from manager.web.traffic import TrafficHistory
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.contracts import AutoscaleReport
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service


class ClusterStatus(Struct, frozen=True, kw_only=True, gc=False):
    problems: tuple[Problem, ...]
    notes: tuple[Problem, ...]
    """Informational entries that need no action."""
    upcoming: tuple[Problem, ...]
    """Forecast problems."""
    nodes: int
    services: int
    scan: SlotScan
    """During a grace period, its unavailable services are not among the problems."""


@cache_latest
def _get_timeless_results(*_: object) -> dict[object, Sequence[Problem]]:
    """Each manager polls its status, and a quiet cluster has the same snapshot each time."""
    return {}


def build_cluster_status(
    snapshot: Snapshot,
    *,
    at: int,
    scaling: Sequence[AutoscaleReport] = (),
    lost_images: Collection[str] = (),
    single_copies: Mapping[str, Id] | None = None,
    unpullable: Sequence[Problem] = (),
    forecasts: Sequence[Forecast] = (),
    traffic: TrafficHistory | None = None,
    full_snapshot: Snapshot | None = None,
    scan: SlotScan | None = None,
) -> ClusterStatus:
    """Run all health checks against the snapshot.

    `at` is the current wall-clock time in nanoseconds. `full_snapshot` is the full cluster state, if
    `snapshot` is limited to a user's scope. A caller that must not block passes the result of
    `scan_slots` as `scan`.

    The other arguments are not in the store: `scaling` holds the leader's autoscaling reports, `lost_images`
    the images that no node has, `single_copies` those that one node has, `unpullable` notes on registries,
    `traffic` the recent requests, and `forecasts` the predicted disk and memory exhaustion.
    """
    scan = scan or run_at_once(scan_slots(snapshot, at))
    services = scan.examined
    with_settings = replace(snapshot, cluster=full_snapshot.cluster) if full_snapshot else snapshot

    def unless_partial(problems: Iterable[Problem]) -> Iterable[Problem]:
        """Skip a check whose problems are about neither services nor nodes."""
        return () if scan.is_partial else problems

    def grouped(check: Callable[[Sequence[Service]], Iterable[Problem]]) -> Iterable[Problem]:
        """Run a check whose problems name all affected services, also those outside the selection."""
        problems = [*check(services)]
        if not (problems and scan.is_partial):
            return problems
        return check(sorted(snapshot.services.values(), key=lambda service: service.spec.name))

    def timeless[*Args](check: Callable[[*Args], Iterable[Problem]], *arguments: *Args) -> Sequence[Problem]:
        """Run a check that reads only the snapshot and the services, unless it has already seen them."""
        results = _get_timeless_results(snapshot, full_snapshot, services)
        if check not in results:
            results[check] = [*check(*arguments)]
        return results[check]

    task_problems = chain(
        check_services(snapshot, scan, at),
        check_autoscaling(snapshot, scan, scaling),
        check_jobs(snapshot, services, at),
        check_lost_images(snapshot, services, lost_images),
    )
    # Only these problems can block dependent services.
    annotated = list(annotate_blocked_services(snapshot, services, task_problems, at))
    findings = [
        *check_maintenance(snapshot),
        *check_nodes(snapshot),
        *check_leader_controllers(snapshot),
        *check_manager_reachability(snapshot),
        *check_quarantined_logs(snapshot),
        *annotated,
        *check_requests(snapshot, services, traffic or TrafficHistory(), at),
        *check_single_copies(snapshot, single_copies or {}),
        *grouped(lambda some: check_single_platforms(snapshot, some, single_copies or {})),
        *(note for note in unpullable if note.ids[0] in snapshot.services),
        *timeless(check_replica_identity, snapshot, services),
        *timeless(check_lost_tasks, snapshot, services),
        *check_disruption_budgets(snapshot, services, at),
        *check_roles(snapshot, services, at),
        *(() if scan.is_partial else timeless(check_volumes, snapshot)),
        *timeless(check_external_volumes, snapshot, services),
        *timeless(check_separate_copies, snapshot, services),
        *timeless(check_image_volumes, snapshot, services),
        *unless_partial(check_volume_replicas(snapshot, at)),
        *unless_partial(check_backups(with_settings, at)),
        *unless_partial(check_cluster_backups(snapshot, at)),
        *check_port_conflicts(snapshot),
        *check_task_ports(snapshot, scan, at),
        *unless_partial(check_networks(snapshot)),
        *(() if scan.is_partial else timeless(check_subnets, snapshot)),
        *check_ingress_nodes(snapshot),
        *check_forward_auth(full_snapshot or snapshot, services),
        *timeless(check_open_ports, full_snapshot or snapshot, services),
        *check_traefik_labels(snapshot),
        *check_manager_count(snapshot),
        *grouped(lambda some: check_host_access(snapshot, some)),
        *check_certificates(snapshot, at),
        *grouped(lambda some: check_custom_certificates(snapshot, some, at)),
        *unless_partial(check_dns_records(snapshot)),
        *unless_partial(check_console(snapshot, at)),
        *unless_partial(check_user_certificates(snapshot, at)),
        *timeless(check_second_servers, snapshot),
        *check_gitops_stacks(snapshot),
        *unless_partial(check_variables(snapshot, full_snapshot or snapshot)),
        *check_image_updates(services, at),
        *unless_partial(check_receivers(snapshot)),
        *check_secrets(snapshot),
        *check_wireguard(snapshot),
    ]
    findings = merge_findings(snapshot, scan, findings, at)
    findings = add_reserves(snapshot, services, [*name_restores(snapshot, findings, at)])
    findings = [append_blocked_note(problem) for problem in findings]
    return ClusterStatus(
        problems=tuple(problem for problem in findings if not problem.is_note),
        notes=tuple(problem for problem in findings if problem.is_note),
        upcoming=() if scan.is_partial else tuple(forecast_problems(snapshot, at, forecasts)),
        nodes=sum(not node.has_left for node in snapshot.nodes.values()),
        services=sum(service.hook_run is None for service in services),
        scan=scan,
    )
