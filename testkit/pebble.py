"""Runs Debian's Pebble, an ACME test CA, on a lab host with DNS records controlled by the test.

Like public CAs, Pebble validates hostnames on port 80 from three vantage points. It also rejects some valid
nonces, as the protocol allows.
"""

import json
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from shoal_common.formats.resolv_conf import parse_resolv_conf
from testkit.certificates import Authority
from testkit.netlab import Host, terminate_process
from testkit.waits import WAIT_TIMEOUT, wait_until

_MANAGEMENT = "127.0.0.1:8055"


def claim_resolver_address(host: Host) -> str:
    """Make the nameserver address in resolv.conf local to the lab host, and return it."""
    (server, *_) = parse_resolv_conf(Path("/etc/resolv.conf").read_text()).nameservers
    if not server.startswith("127."):
        host.run("ip", "addr", "replace", f"{server}/32", "dev", "lo")
    return server


class Pebble:
    def __init__(self, host: Host, resolvers: Sequence[Host], directory: Path) -> None:
        """Each host in `resolvers` gets a test DNS server at the nameserver address in resolv.conf."""
        self.url = f"https://{host.address}:14000/dir"
        self.root = directory / "ca.pem"
        """CA certificate for verifying Pebble's HTTPS endpoint."""
        self._host, self._resolvers, self._directory = host, [host, *resolvers], directory
        self._process: subprocess.Popen[bytes] | None = None
        self._dns_servers: list[subprocess.Popen[bytes]] = []
        directory.mkdir(parents=True, exist_ok=True)
        Authority(directory, host.address).issue("site")
        settings = {
            "listenAddress": f"{host.address}:14000",
            "managementListenAddress": f"{host.address}:15000",
            "certificate": str(directory / "site.pem"),
            "privateKey": str(directory / "site-key.pem"),
            "httpPort": 80,
            "tlsPort": 443,
        }
        (directory / "pebble.json").write_text(json.dumps({"pebble": settings}))

    def start_dns(self, *, serves_neighbors: bool = False) -> None:
        """With `serves_neighbors`, each server also listens on its host's own address."""
        for host in self._resolvers:
            addresses = (claim_resolver_address(host), *([host.address] if serves_neighbors else ()))
            listen = ",".join(f"{address}:53" for address in addresses)
            flags = ("-http01", "", "-https01", "", "-tlsalpn01", "", "-defaultIPv4", "", "-defaultIPv6", "")
            command = ("pebble-challtestsrv", "-dns01", listen, "-management", _MANAGEMENT, *flags)
            self._dns_servers.append(host.start(*command, log=self._directory / "dns.log"))
        for host in self._resolvers:
            wait_until(
                partial(self._call_management_api, host, "clear-a", {"host": "none"}),
                what="the name server answers",
            )

    def point(self, name: str, *addresses: str) -> None:
        """Add A records for the name, or clear them if no address is specified."""
        for host in self._resolvers:
            assert self._call_management_api(
                host, "add-a" if addresses else "clear-a", {"host": name, "addresses": addresses}
            )

    @staticmethod
    def _call_management_api(host: Host, action: str, body: object) -> bool:
        url = f"http://{_MANAGEMENT}/{action}"
        return (
            subprocess.run(
                host.command("curl", "-sf", "-m", str(WAIT_TIMEOUT), "-d", json.dumps(body), url),
                capture_output=True,
                check=False,
            ).returncode
            == 0
        )

    def start(self) -> None:
        command = (
            "pebble",
            "-strict",
            "-config",
            str(self._directory / "pebble.json"),
            "-dnsserver",
            f"{claim_resolver_address(self._host)}:53",
        )
        self._process = self._host.start(
            *command, log=self._directory / "log", env={"PATH": "/usr/bin:/bin", "PEBBLE_VA_NOSLEEP": "1"}
        )
        probe = self._host.command(
            "curl", "-sf", "-m", str(WAIT_TIMEOUT), "--cacert", str(self.root), self.url
        )
        wait_until(
            lambda: subprocess.run(probe, capture_output=True, check=False).returncode == 0,
            what="the CA answers",
        )

    def issuer(self) -> Path:
        """Download the issuing root certificate and return its path. The root changes on every start."""
        file = self._directory / "issuer.pem"
        url = self.url.replace(":14000/dir", ":15000/roots/0")
        file.write_text(
            self._host.run("curl", "-sf", "-m", str(WAIT_TIMEOUT), "--cacert", str(self.root), url)
        )
        return file

    def stop(self) -> None:
        """Stop Pebble, which loses all accounts and orders."""
        if self._process is not None:
            terminate_process(self._process)

    def close(self) -> None:
        self.stop()
        for server in self._dns_servers:
            terminate_process(server)


@contextmanager
def pebble(
    host: Host, resolvers: Sequence[Host], directory: Path, *, serves_neighbors: bool = False
) -> Iterator[Pebble]:
    if shutil.which("pebble") is None:
        pytest.skip("needs pebble (apt-get install pebble)")
    server = Pebble(host, resolvers, directory)
    try:
        server.start_dns(serves_neighbors=serves_neighbors)
        server.start()
        yield server
    finally:
        server.close()
