"""Clients that try to join too often wait, and others do not."""

from shoal_common.api.errors import Unavailable
from shoal_common.rpc.join_rate_limit import MAX_JOIN_ATTEMPTS, MAX_SOURCES, WINDOW_SECONDS, JoinRateLimiter
from testkit.assertions import raises_code


def test_too_many_tries_cost_their_source_a_minute() -> None:
    tries = JoinRateLimiter()
    for second in range(MAX_JOIN_ATTEMPTS):
        tries.record_attempt("10.0.0.1", now=second)
    with raises_code(Unavailable, "too_many_join_attempts", address="10.0.0.1"):
        tries.record_attempt("10.0.0.1", now=MAX_JOIN_ATTEMPTS)
    tries.record_attempt("10.0.0.2", now=MAX_JOIN_ATTEMPTS)
    tries.record_attempt("10.0.0.1", now=WINDOW_SECONDS + 1)


def test_many_sources_take_bounded_memory() -> None:
    tries = JoinRateLimiter()
    for number in range(3 * MAX_SOURCES):
        tries.record_attempt(f"fd00::{number:x}", now=1.0)
        assert len(tries) <= MAX_SOURCES
