"""Listeners for the team API (`--team-host`).

The server certificate is issued by the team CA, which is kept in the store. TLS listeners therefore work only
on managers, and only after the first client certificate or token has been issued.
"""

import logging
import socket
import ssl
from collections.abc import Callable, Iterable, Sequence

from node_agent.config import parse_host
from node_agent.docker_api.http.listeners import ApiListener, bind_tcp, bind_unix
from shoal_common.aio.clock import Clock
from shoal_common.api.external_addresses import (
    list_lan_addresses,
    list_public_addresses,
    parse_public_address,
)
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.tls import load_identity
lazy from manager.store.snapshot import Snapshot

log = logging.getLogger(__name__)

CERTIFICATE_LIFETIME, RENEW_AFTER = 30 * 24 * 3600.0, 20 * 24 * 3600.0
"""Validity period and renewal age of a manager's server certificate, in seconds."""
_NO_CHECK_TIME = ssl.VerifyFlags(0x200000)
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, which Python does not expose.

A handshake failure would not tell users that their certificate has expired. Instead, the handshake succeeds
and `node_agent.docker_api.teams.identity` rejects the request with a clear error.
"""


def list_client_hosts(snapshot: Snapshot | None, node_id: str) -> list[str]:
    """Return the addresses that clients use for a node. A mesh or 1:1 NAT hides the advertised one."""
    node = None if snapshot is None else snapshot.nodes.get(node_id)
    if node is None:
        return []
    if node.description.wireguard is None:
        return [*filter(None, [parse_public_address(node.spec.labels)])]
    hosts = (*list_public_addresses(node), *list_lan_addresses(node))
    return [host for host in hosts if host.isascii()]  # a certificate can't contain other names


class TeamSockets:
    """The team API's sockets and TLS context, which tracks the CA in the store."""

    def __init__(self, hosts: Sequence[str]) -> None:
        """Bind the addresses. Raises InvalidArgument on failure."""
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._tls.minimum_version = ssl.TLSVersion.TLSv1_2
        self._tls.verify_flags |= _NO_CHECK_TIME
        self._listeners = [self._bind(host) for host in hosts]
        self._names = tuple(parse_host(host).host for host in hosts if host.startswith("tcp://"))
        self._loaded: tuple[str, ...] = ()
        self._renew_at = 0.0

    def _bind(self, host: str) -> ApiListener:
        """Bind one address. Unix sockets are world-accessible because peer credentials identify the user."""
        address = parse_host(host)
        if address.scheme == "unix":
            return bind_unix(address.path, group=None, mode=0o666)
        return bind_tcp(address.host, address.port, tls=self._tls)

    def build_listeners(
        self,
        get_snapshot: Callable[[], Snapshot | None],
        get_hostnames: Callable[[], Iterable[str]],
        clock: Clock,
        issue_certificate: Callable[[Snapshot, Sequence[str]], Identity],
    ) -> list[ApiListener]:
        """Return listeners that renew the server certificate when it is due, or the CA or a name changes.

        They check before each handshake, so that the first credential works as soon as it is issued.
        """

        def refresh_tls() -> None:
            snapshot = get_snapshot()
            if snapshot is None or snapshot.cluster is None or (teams := snapshot.cluster.teams) is None:
                return
            names = (socket.gethostname(), "localhost", "127.0.0.1", *get_hostnames(), *self._names)
            wanted = (teams.certificate, *names)
            if not teams.certificate or (wanted == self._loaded and clock.monotonic() < self._renew_at):
                return
            load_identity(self._tls, issue_certificate(snapshot, names))
            self._tls.load_verify_locations(cadata=teams.certificate)
            self._tls.verify_mode = ssl.CERT_OPTIONAL  # clients may use a token instead
            self._loaded, self._renew_at = wanted, clock.monotonic() + RENEW_AFTER
            log.info("issued a certificate for the team API on %s", ", ".join(self._names))

        return [listener._replace(refresh_tls=refresh_tls) for listener in self._listeners]
