"""Generation of a container's /etc/hosts, /etc/hostname and /etc/resolv.conf. The caller writes the files."""

import ipaddress
from collections.abc import Mapping

from msgspec.structs import replace

from shoal_common.api.specs import DNSConfig
from shoal_common.formats.hosts import DEFAULT_HOSTS, HOST_GATEWAY
from shoal_common.formats.resolv_conf import format_resolv_conf, merge_dns_configs, parse_resolv_conf
from worker.engines.containerd.bundle.context import BundleContext
from worker.engines.containerd.bundle.process import get_hostname
from worker.engines.docker.create import convert_extra_hosts
from worker.interfaces import ContainerPlan, EngineError

CONTAINER_FILES = {
    "hosts": "/etc/hosts",
    "hostname": "/etc/hostname",
    "resolv.conf": "/etc/resolv.conf",
    "dockerenv": "/.dockerenv",
}
"""Maps file names in the container's state directory to paths in the container.

/.dockerenv is an empty marker that software uses to detect a container.
"""
_FALLBACK_NAMESERVERS = ("8.8.8.8", "8.8.4.4")
"""Docker's fallback if none of the host's nameservers is reachable from a container."""


def render_container_files(plan: ContainerPlan, context: BundleContext) -> Mapping[str, str]:
    """Return the file contents, keyed by file name in the container's state directory."""
    hostname = get_hostname(plan, context)
    contents = {
        "hosts": _render_hosts(plan, context, hostname),
        "hostname": f"{hostname}\n",
        "resolv.conf": _render_resolv_conf(plan.spec.dns_config, context),
    }
    return {name: contents.get(name, "") for name in CONTAINER_FILES}


def _render_hosts(plan: ContainerPlan, context: BundleContext, hostname: str) -> str:
    """Return /etc/hosts with the default entries, the task's extra hosts and the container's hostname.

    With host networking and no extra hosts, the host's file is used.
    """
    entries = [entry.partition(":")[::2] for entry in convert_extra_hosts(plan.spec.hosts)]
    if context.network == "host" and not entries:
        return context.host.hosts or DEFAULT_HOSTS
    domain = plan.run.domainname if plan.run is not None else ""
    # Resolvers treat the first name as canonical, so the FQDN goes first.
    names = f"{hostname}.{domain} {hostname}" if domain else hostname
    lines = [f"{_resolve_host_gateway(address, context)}\t{name}\n" for name, address in entries]
    return DEFAULT_HOSTS + "".join([*lines, *(f"{address}\t{names}\n" for address in context.addresses)])


def _resolve_host_gateway(address: str, context: BundleContext) -> str:
    """Substitute the host's address for `host-gateway`. Other addresses are returned unchanged."""
    if address != HOST_GATEWAY:
        return address
    if not context.gateway:
        raise EngineError(
            "unable to derive the IP value for host-gateway: the container has no network with a route to "
            "the host"
        )
    return context.gateway


def _render_resolv_conf(dns_config: DNSConfig | None, context: BundleContext) -> str:
    """Return the host's resolv.conf with the task's and the engine's overrides.

    Loopback nameservers are dropped because they are unreachable from another network namespace.
    """
    host = parse_resolv_conf(context.host.resolv_conf)
    if context.network != "host":
        host = replace(
            host, nameservers=tuple(filter(_is_reachable, host.nameservers)) or _FALLBACK_NAMESERVERS
        )
    # As in Docker, precedence applies to each setting independently.
    return format_resolv_conf(merge_dns_configs(dns_config or DNSConfig(), context.dns, host))


def _is_reachable(server: str) -> bool:
    """Return True if a container can reach the nameserver. IPv6 and loopback addresses are unreachable."""
    try:
        address = ipaddress.ip_address(server.partition("%")[0])
    except ValueError:
        return False
    return address.version == 4 and not address.is_loopback
