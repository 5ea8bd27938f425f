"""Error messages for certificate expiry and clock skew, which TLS failures do not explain. No I/O."""

from shoal_common.text.humanize import format_utc_time

CERT_BACKDATE_SECONDS = 3600.0
"""Certificates are backdated by this much to tolerate clock skew."""


AUTO_RENEWAL_HINT = (
    "correct the system clock if it is wrong. Otherwise, no data is lost and a running daemon renews the "
    "certificate automatically: managers renew locally, and workers renew once they can reach a manager's "
    "join port (7946/tcp)"
)
"""Hint shown when the node's own certificate is outside its validity period."""


def describe_validity_error(subject: str, not_before: float, not_after: float, *, now: float) -> str:
    """Explain why the certificate is not valid at `now`, or return "" if it is valid.

    All times are in Unix seconds.
    """
    if now >= not_after:
        return f"{subject} expired at {format_utc_time(not_after)} (host time is {format_utc_time(now)})"
    if now < not_before:
        return (
            f"{subject} is not valid until {format_utc_time(not_before)} (host time is "
            f"{format_utc_time(now)})"
        )
    return ""


def describe_clock_skew(manager: str, *, local_time: float, manager_time: float) -> str:
    """Describe clock skew that is large enough to invalidate certificates, or return "" otherwise."""
    if abs(local_time - manager_time) < CERT_BACKDATE_SECONDS:
        return ""
    return (
        f"clock skew prevents certificate validation: the time is {format_utc_time(local_time)} on this "
        f"host and {format_utc_time(manager_time)} on manager {manager}. Synchronize the clocks, for "
        "example with chrony"
    )
