"""Host DNS configuration, which containers inherit unless the engine or the container overrides it."""

import re
from contextlib import suppress
from pathlib import Path
lazy import tomllib

import msgspec
from msgspec.structs import replace

from shoal_common.api.specs import DNSConfig
from shoal_common.formats.resolv_conf import merge_dns_configs, parse_resolv_conf

EMPTY_DNS_CONFIG = DNSConfig()


class DnsSettings(msgspec.Struct, frozen=True, kw_only=True, rename="kebab"):
    """The DNS settings in dockerd's daemon.json, which apply to all containers."""

    dns: tuple[str, ...] = ()
    dns_search: tuple[str, ...] = ()
    dns_opts: tuple[str, ...] = ()

    @property
    def config(self) -> DNSConfig:
        return DNSConfig(nameservers=self.dns, search=self.dns_search, options=self.dns_opts)


class _PodmanSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The DNS settings in the `containers` section of Podman's containers.conf."""

    dns_servers: tuple[str, ...] = ()
    dns_searches: tuple[str, ...] = ()
    dns_options: tuple[str, ...] = ()


def merge_inherited_dns(engine_dns: DNSConfig, resolv_conf: str) -> DNSConfig:
    """Merge the engine's DNS settings with the host's resolv.conf into the defaults for containers.

    See `EngineNetworks.get_default_dns`.
    """
    return replace(
        merge_dns_configs(engine_dns, parse_resolv_conf(resolv_conf)), nameservers=engine_dns.nameservers
    )


def read_host_resolv_conf(root: Path = Path("/")) -> str:
    """Return the contents of the resolv.conf that Docker uses.

    With the systemd-resolved stub at 127.0.0.53, this is the file that lists the upstream servers.
    """
    content = read_text_or_empty(root / "etc/resolv.conf")
    servers = re.findall(r"^nameserver\s+(\S+)", content, re.MULTILINE)
    return (
        servers == ["127.0.0.53"] and read_text_or_empty(root / "run/systemd/resolve/resolv.conf")
    ) or content


def read_podman_dns(root: Path = Path("/")) -> DNSConfig:
    """Return Podman's default DNS settings for containers. Later files override earlier ones per key."""
    files = [root / "usr/share/containers/containers.conf", root / "etc/containers/containers.conf"]
    settings: dict[str, object] = {}
    for file in (*files, *sorted((root / "etc/containers/containers.conf.d").glob("*.conf"))):
        with suppress(tomllib.TOMLDecodeError):  # Podman itself would fail to start
            settings |= tomllib.loads(read_text_or_empty(file)).get("containers", {})
    try:
        parsed = msgspec.convert(settings, _PodmanSettings)
    except msgspec.ValidationError:
        return EMPTY_DNS_CONFIG
    return DNSConfig(nameservers=parsed.dns_servers, search=parsed.dns_searches, options=parsed.dns_options)


def read_text_or_empty(file: Path) -> str:
    """Return the file's contents, or an empty string if it is missing or unreadable."""
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""
