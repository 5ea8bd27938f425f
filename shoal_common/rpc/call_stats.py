"""Process-wide counts of outgoing RPCs by method and transport, exported on `/metrics`."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

from shoal_common.rpc.methods import Method

Transport = Literal["framed", "grpc", "grpc_unix"]
"""`grpc_unix` is gRPC to the manager in the same daemon, where only the session uses the framed transport."""


class CallStats:
    """Started and in-progress calls, keyed by the method's wire name and the transport."""

    def __init__(self) -> None:
        self.started: Counter[tuple[str, Transport]] = Counter()
        self.active: Counter[tuple[str, Transport]] = Counter()

    @contextmanager
    def track(self, method: Method, transport: Transport) -> Iterator[None]:
        """Count a call, and report it as active until the block exits."""
        key = (f"{method.contract}.{method.name}", transport)
        self.started[key] += 1
        self.active[key] += 1
        try:
            yield
        finally:
            self.active[key] -= 1


CALL_STATS = CallStats()
