"""Hostname length limits in Linux and DNS."""

MAX_HOSTNAME_LENGTH = 64
"""Limit imposed by the Linux kernel."""
MAX_DNS_LABEL_LENGTH = 63


def hostname_length_error(name: str) -> str:
    """Return an error message suffix if `name` is too long for a container hostname, or an empty string."""
    if len(name) <= MAX_HOSTNAME_LENGTH:
        return ""
    return f"is too long ({len(name)} characters, maximum {MAX_HOSTNAME_LENGTH})"


def dns_label_length_error(name: str) -> str:
    """Like `hostname_length_error`, but for names with a label that is too long for DNS."""
    longest = max(map(len, name.split(".")))
    if longest <= MAX_DNS_LABEL_LENGTH:
        return ""
    return f"has a DNS label that is too long ({longest} characters, maximum {MAX_DNS_LABEL_LENGTH})"
