"""Compares the status of each service with the status of the whole cluster."""

from manager.diagnostics.checks.selection import select_related_services
from manager.diagnostics.checks.services.slot_scan import scan_slots
from manager.diagnostics.checks.status import build_cluster_status
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.states import Kind

MAX_SERVICES = 10
"""Beyond `MAX_SCHEDULING_ANALYSES` pending services, a selection can have more details than the whole."""


def assert_selections_agree(snapshot, whole, *, at, **options):
    """`whole` is the result of `build_cluster_status` with the same arguments."""
    if len(snapshot.services) > MAX_SERVICES:
        return
    for only in {(*select_related_services(snapshot, [key], ""),) for key in snapshot.services}:
        scan = run_at_once(scan_slots(snapshot, at, only))
        partial = build_cluster_status(snapshot, at=at, **{**options, "scan": scan})
        assert _filter(partial, only) == _filter(whole, only), f"the status of {only} differs from the whole"


def _filter(status, only):
    found = (*status.problems, *status.notes)
    return [item for item in found if item.kind is Kind.NODE or not set(item.ids).isdisjoint(only)]
