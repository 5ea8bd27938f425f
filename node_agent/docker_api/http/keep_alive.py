"""HTTP keep-alive policy (RFC 9112, section 9.3). No I/O.

The decision is made when the response head is written, which is the last chance to send `Connection: close`.
The connection stays open unless a rule in `CLOSE_RULES` applies.
"""

from collections.abc import Callable
from typing import NamedTuple

MAX_DISCARD_BYTES = 256 * 1024
"""Largest unread request body that is drained in order to reuse the connection."""


class KeepAliveState(NamedTuple):
    """State of an exchange when its response starts."""

    is_requested: bool = True
    """True if the client's HTTP version and `Connection` header allow keep-alive."""
    is_well_formed: bool = True
    """True if the request is valid HTTP/1.1 so far. Otherwise the next request's boundary is unknown."""
    awaits_continue: bool = False
    """True if the client is still waiting for 100 Continue.

    After any other status, it may or may not send the body.
    """
    body_remaining: int = 0
    """Unread body bytes. 0 for a chunked body, whose size is unknown."""
    is_forwarded_raw: bool = False
    """True if the body is forwarded unparsed, so the next request's boundary is unknown."""
    is_close_delimited: bool = False
    """True if the response ends when the connection closes: in HTTP/1.0, or if its chunks are forwarded
    unparsed.
    """
    is_hijacked: bool = False


CLOSE_RULES: tuple[tuple[str, Callable[[KeepAliveState], bool]], ...] = (
    ("the client did not request keep-alive", lambda state: not state.is_requested),
    ("the request is malformed", lambda state: not state.is_well_formed),
    ("100 Continue was not sent", lambda state: state.awaits_continue),
    (
        "the unread request body is too large to discard",
        lambda state: state.body_remaining > MAX_DISCARD_BYTES,
    ),
    ("the request is forwarded as a raw stream", lambda state: state.is_forwarded_raw),
    ("the response is delimited by connection close", lambda state: state.is_close_delimited),
    ("the connection is hijacked", lambda state: state.is_hijacked),
)

_DEFAULT_STATE = KeepAliveState()
"""The common case, used as a fast path."""


def find_close_reason(state: KeepAliveState) -> str:
    """Return the first applicable reason to close the connection, or "" to keep it alive."""
    if state == _DEFAULT_STATE:
        return ""
    return next((reason for reason, applies in CLOSE_RULES if applies(state)), "")
