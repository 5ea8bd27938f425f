"""Diagnosis of a failed swarm from a `RecoveryInventory`. Performs no I/O."""

from collections.abc import Callable

from node_agent.host_tools.recovery.advice_model import RecoveryAdvice
from node_agent.host_tools.recovery.case_no_leader import diagnose_no_leader
from node_agent.host_tools.recovery.case_restore import (
    advise_restore,
    diagnose_locked_log,
    diagnose_unresponsive_manager,
    diagnose_worker,
)
from node_agent.host_tools.recovery.case_running import (
    diagnose_address_change,
    diagnose_excluded_node,
    diagnose_live_leader,
    diagnose_split_brain,
)
from node_agent.host_tools.recovery.damaged import diagnose_corrupt_file
from node_agent.host_tools.recovery.inventory import RecoveryInventory


def diagnose_recovery(inventory: RecoveryInventory) -> RecoveryAdvice:
    """Return the diagnosis and recovery steps of the first matching entry in CASES."""
    for case in CASES:
        advice = case(inventory)
        if advice is not None:
            return advice
    return advise_restore(inventory)


CASES: tuple[Callable[[RecoveryInventory], RecoveryAdvice | None], ...] = (
    diagnose_corrupt_file,
    # The swarm is still running, so recovery loses no data.
    diagnose_address_change,
    diagnose_split_brain,
    diagnose_live_leader,
    diagnose_excluded_node,
    # There is no leader, and the local log is readable.
    diagnose_no_leader,
    # The local log is not readable yet, or this host never had one.
    diagnose_locked_log,
    diagnose_unresponsive_manager,
    diagnose_worker,
)
"""Failure cases in priority order.

If none matches, the swarm must be restored from saved data, which can lose writes.
"""
