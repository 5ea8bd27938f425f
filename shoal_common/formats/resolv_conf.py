"""Parsing, merging and formatting of resolv.conf, as Docker does for containers. No I/O."""

from shoal_common.api.network.addresses import is_ip_address
from shoal_common.api.specs import DNSConfig


def parse_resolv_conf(text: str) -> DNSConfig:
    """Parse the contents of a resolv.conf file.

    Nameservers and options accumulate, but the last search line wins. Like libc, this ignores invalid
    addresses.
    """
    servers: list[str] = []
    search: list[str] = []
    options: list[str] = []
    for line in text.splitlines():
        match line.split():
            case ["nameserver", server, *_] if is_ip_address(server):
                servers.append(server)
            case ["search" | "domain", *domains] if domains:
                search = domains
            case ["options", *values]:
                options += values
            case _:
                pass
    return DNSConfig(nameservers=tuple(servers), search=tuple(search), options=tuple(options))


def merge_dns_configs(*sources: DNSConfig) -> DNSConfig:
    """Take the nameservers, search domains and options each from the first source that sets them."""
    return DNSConfig(
        nameservers=next((source.nameservers for source in sources if source.nameservers), ()),
        search=next((source.search for source in sources if source.search), ()),
        options=next((source.options for source in sources if source.options), ()),
    )


def format_resolv_conf(dns: DNSConfig) -> str:
    lines = [f"nameserver {server}" for server in dns.nameservers]
    # The search domain `.` means none. A service can use it to clear the host's domains.
    search = [domain for domain in dns.search if domain != "."]
    if search:
        lines.append(f"search {' '.join(search)}")
    if dns.options:
        lines.append(f"options {' '.join(dns.options)}")
    return "".join(f"{line}\n" for line in lines)
