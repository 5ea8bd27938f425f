"""Clock skew detection between this host and a manager.

Hosts whose clocks differ by an hour reject each other's certificates, and the TLS error does not show why.
"""

from shoal_common.aio.clock import Clock
from shoal_common.api.specs import SECOND
from shoal_common.rpc.bootstrap_client import fetch_manager_time
from shoal_common.rpc.cert_validity import describe_clock_skew


async def check_clock_skew(manager: str, clock: Clock) -> str:
    """Query a manager's clock and return a message if the skew breaks certificate validation.

    Returns "" if the skew is tolerable or the manager does not respond.
    """
    manager_time = await fetch_manager_time(manager, timeout=2)
    if manager_time is None:
        return ""
    return describe_clock_skew(manager, local_time=clock.wall() / SECOND, manager_time=manager_time)
