"""The values of `Task.stop_reason` that follow directly from a request. Each completes "stopped because".

The timeline has the request, so it leaves out these stops. It lists those with any other reason.
"""

REMOVED = "its service was removed"
SCALED_DOWN = "its service was scaled down"
UPDATED = "its service was updated"
EARLIER_RUN = "its job began another run"
REQUESTED_STOPS = frozenset({REMOVED, SCALED_DOWN, UPDATED, EARLIER_RUN})
