"""Proxy selection for outbound requests, from HTTP_PROXY, HTTPS_PROXY and NO_PROXY. No I/O."""

from collections.abc import Mapping
from ipaddress import ip_address, ip_network


def select_proxy(scheme: str, host: str, environ: Mapping[str, str]) -> str:
    """Return the proxy URL, or "" for a direct connection. `host` may include a port."""
    if should_bypass_proxy(host, environ.get("no_proxy") or environ.get("NO_PROXY") or ""):
        return ""
    proxy = environ.get(f"{scheme}_proxy") or environ.get(f"{scheme.upper()}_PROXY") or ""
    if not proxy or "://" in proxy:
        return proxy
    return f"http://{proxy}"


def should_bypass_proxy(host: str, no_proxy: str) -> bool:
    """Return True if `host` is a loopback host or matches `no_proxy`.

    Follows Go's rules, as Docker does: entries are domains, IP addresses or CIDR ranges.
    """
    name, port = host, ""
    if ":" in host and not host.endswith("]"):
        name, _, port = host.rpartition(":")
    name = name.strip("[]").lower().rstrip(".")
    try:
        address = ip_address(name)
    except ValueError:
        address = None
    if name == "localhost" or (address is not None and address.is_loopback):
        return True
    for entry in no_proxy.lower().replace(" ", "").split(","):
        if entry == "*":
            return True
        if address is not None and "/" in entry:
            try:
                if address in ip_network(entry, strict=False):
                    return True
            except ValueError:
                continue
        entry_host, entry_port = entry, ""
        if entry.count(":") == 1:  # more than one colon means an IPv6 address
            entry_host, _, entry_port = entry.partition(":")
        # `*.example.org` is equivalent to `.example.org`.
        entry_host = entry_host.removeprefix("*").strip("[]")
        if not entry_host or entry_port not in ("", port):
            continue
        suffix = entry_host if entry_host.startswith(".") else f".{entry_host}"
        # Suffix matching applies only to hostnames. IP addresses must match exactly.
        if name == entry_host or (address is None and name.endswith(suffix)):
            return True
    return False
