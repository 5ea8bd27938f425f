"""A stand-in for Cloudflare's proxy: an HAProxy that terminates TLS in front of a node.

It sets X-Forwarded-For and X-Forwarded-Proto, and answers 525 if its TLS connection to the node fails.
"""

import enum
import subprocess
from collections.abc import Mapping
from pathlib import Path

from testkit.certificates import self_signed
from testkit.netlab import Host, terminate_process
from testkit.waits import wait_until


class Mode(enum.StrEnum):
    FLEXIBLE = "flexible"
    """Forwards everything to port 80."""
    FULL = "full"
    """Keeps the visitor's scheme, without verifying the node's certificate."""
    REDIRECT = "redirect"
    """Like FULL, but redirects HTTP to HTTPS."""
    WALL = "wall"
    """Like FULL, but denies HTTPS requests, as an access wall does."""


_CONFIG = """\
global
  maxconn 100
  nbthread 1
defaults
  mode http
  timeout connect 30s
  timeout client 60s
  timeout server 60s
  retries 0
frontend edge
  bind {address}:80
  bind {address}:443 ssl crt {certificate}
  http-request set-header Host %[req.hdr(host),field(1,:)]
  http-request set-var(txn.mode) req.hdr(host),map({modes})
  http-request redirect scheme https code 301 if !{{ ssl_fc }} {{ var(txn.mode) -m str redirect }}
  http-request deny if {{ ssl_fc }} {{ var(txn.mode) -m str wall }}
  http-request set-header X-Forwarded-For %[src]
  http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
  use_backend secure if {{ ssl_fc }} !{{ var(txn.mode) -m str flexible }}
  default_backend plain
backend plain
  server node {origin}:80
backend secure
  http-response set-var(txn.answered) bool(1)
  http-after-response set-status 525 unless {{ var(txn.answered) -m found }}
  server node {origin}:443 ssl verify none no-ssl-reuse sni req.hdr(host),field(1,:)
"""


class TlsProxy:
    def __init__(self, host: Host, origin: str, directory: Path, modes: Mapping[str, Mode]) -> None:
        """`modes` is keyed by hostname."""
        self._host, self._directory, self._modes = host, directory, dict(modes)
        self.certificate = directory / "edge.pem"
        self.certificate.write_bytes(self_signed("edge", *modes))
        (directory / "edge.cfg").write_text(
            _CONFIG.format(
                address=host.address,
                origin=origin,
                certificate=self.certificate,
                modes=directory / "edge.map",
            )
        )
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        host, directory = self._host, self._directory
        (directory / "edge.map").write_text("".join(f"{name} {mode}\n" for name, mode in self._modes.items()))
        process = host.start("haproxy", "-db", "-f", str(directory / "edge.cfg"), log=directory / "edge.log")
        wait_until(lambda: host.run("ss", "-Hltn", "sport = :443"), what="the proxy listens")
        return process

    def set_mode(self, hostname: str, mode: Mode) -> None:
        self.close()
        self._modes[hostname] = mode
        self._process = self._start()

    def close(self) -> None:
        terminate_process(self._process)
