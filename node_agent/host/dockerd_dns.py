"""Reads dockerd's default container DNS settings from its flags and daemon.json.

The Engine API does not expose these nameservers, search domains and options. Shoal needs them when it writes
a container's resolv.conf instead of dockerd.
"""

import os
from collections.abc import Sequence

import msgspec

from node_agent.host.dockerd import find_dockerd_pid, get_config_path, parse_repeated_flag, read_cmdline
from shoal_common.api.specs import DNSConfig
from shoal_common.formats.resolv_conf import merge_dns_configs
from worker.engines.host_dns import EMPTY_DNS_CONFIG, DnsSettings
from worker.engines.processes import identify_process
from worker.interfaces import Process


class DockerdDnsReader:
    """Caches the settings per dockerd process, because dockerd reads them only at startup."""

    def __init__(self) -> None:
        self._process: Process | None = None
        self._dns_config = EMPTY_DNS_CONFIG

    def __call__(self, data_root: str) -> DNSConfig:
        """Return the DNS settings of the dockerd using `data_root`. Performs blocking I/O.

        The settings are empty if that dockerd is remote or not visible to this process.
        """
        if self._process is None or identify_process(self._process.pid) != self._process:
            pid = find_dockerd_pid(data_root)
            self._process = identify_process(pid) if pid else None
            if self._process is None:
                self._dns_config = EMPTY_DNS_CONFIG
            else:
                self._dns_config = _read_dns_config(self._process.pid)
        return self._dns_config


def _read_dns_config(pid: int) -> DNSConfig:
    try:
        command = read_cmdline(pid)
        file = get_config_path(command, os.readlink(f"/proc/{pid}/cwd"))
        return parse_dockerd_dns(command, file.read_bytes() if file.exists() else b"")
    except OSError:  # dockerd has exited
        return EMPTY_DNS_CONFIG


def parse_dockerd_dns(command: Sequence[str], config_json: bytes) -> DNSConfig:
    """Parse the DNS settings from dockerd's command line and config file.

    dockerd rejects a setting that appears in both.
    """
    flags = DNSConfig(
        nameservers=parse_repeated_flag(command, "--dns"),
        search=parse_repeated_flag(command, "--dns-search"),
        options=parse_repeated_flag(command, "--dns-opt"),
    )
    try:
        settings = msgspec.json.decode(config_json or b"{}", type=DnsSettings).config
    except msgspec.MsgspecError:  # the file changed after dockerd read it
        settings = EMPTY_DNS_CONFIG
    return merge_dns_configs(flags, settings)
