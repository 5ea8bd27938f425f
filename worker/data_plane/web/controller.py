"""HTTP ingress controller: starts, configures and stops this node's HAProxy.

The proxy runs only while there are hostnames to serve.
"""

from collections.abc import Iterable

from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import INGRESS_UNAVAILABLE_PREFIX, WebProxyConfig, WebSite
from shoal_common.api.network.endpoint import ServiceEndpoint
from shoal_common.api.reports import SSH_SERVER
from worker.data_plane.plan.node_state import EndpointView
from worker.data_plane.plan.protocols import resolve_site
from worker.data_plane.plan.published_ports import PROXY_PORTS, SshListener, would_block_ssh
from worker.data_plane.plan.service_state import ServiceState
from worker.data_plane.web.console_socket import ConsoleForwarder, ConsoleSocket, reject_connection
from worker.data_plane.web.driver import ProxyUnavailable, WebProxy, lookup_proxy_owner
from worker.data_plane.web.plan import StickyBackends, build_console_ca_bundle


def find_port_conflict(services: Iterable[ServiceEndpoint]) -> str:
    """Describe the first service that publishes a port the proxy needs, or return "".

    Such a service, typically the user's own reverse proxy, takes precedence.
    """
    for service in services:
        for port in service.all_ports:
            if port.published_port in PROXY_PORTS and (port.protocol or "tcp") == "tcp":
                return f"service {service.name} publishes port {port.published_port}"
    return ""


def select_proxy_source_address(view: EndpointView, node_id: Id) -> str:
    """Return the source address for the proxy's connections to tasks, or "" for any.

    Nodes that are not attached to the routing mesh are reached over the host network, from which the kernel
    drops replies to connections that originate at 127.0.0.1.
    """
    local_peer = view.peers.get(node_id)
    if (
        local_peer is None
        or not local_peer.in_routing_mesh
        or all(peer.in_routing_mesh for peer in view.peers.values())
    ):
        return ""
    return local_peer.addr


def list_ingress_peers(view: EndpointView, node_id: Id) -> tuple[str, ...]:
    """Return the addresses of the other ingress nodes, to which console requests can be forwarded."""
    peers = (peer for peer in view.peers.values() if peer.node_id != node_id and peer.serves_http_ingress)
    return tuple(sorted(peer.addr for peer in peers))


class IngressController:
    """Reconciles the local proxy with the services' hostnames. Not safe for concurrent use."""

    def __init__(self, proxy: WebProxy, forward: ConsoleForwarder = reject_connection) -> None:
        """`forward` proxies a console connection to a manager."""
        self._proxy = proxy
        self._console_socket = ConsoleSocket(proxy.console_socket, forward)
        self._applied: (
            tuple[tuple[WebSite, ...], WebProxyConfig | None, StickyBackends, str, tuple[str, ...]] | None
        ) = None
        """Last configuration that was applied without problems."""
        self.problems: tuple[str, ...] = ()

    async def stop_unless_needed(
        self,
        services: Iterable[ServiceEndpoint],
        config: WebProxyConfig | None,
        ssh_listeners: frozenset[SshListener] = frozenset(),
    ) -> bool:
        """Return True if this node serves HTTP ingress. Otherwise stop the proxy to release its ports.

        `config` is None until a manager has sent it. Until then the proxy is not stopped for lack of
        hostnames, because the console may need it.
        """
        services = tuple(services)
        conflict = ""
        has_hostnames = any(service.web for service in services) or bool(config and config.console)
        if has_hostnames and (config is None or config.enabled):
            conflict = find_port_conflict(services)
            for port in PROXY_PORTS:
                if would_block_ssh(("tcp", "", port), ssh_listeners):
                    conflict = f"port {port} belongs to {SSH_SERVER}"
            if not conflict:
                return True
        elif config is None:
            return False
        self._console_socket.close()
        await self._proxy.stop()
        self._applied = None
        self.problems = (f"{INGRESS_UNAVAILABLE_PREFIX}{conflict}",) if conflict else ()
        return False

    async def apply(
        self,
        services: Iterable[ServiceEndpoint],
        config: WebProxyConfig | None,
        sticky_backends: StickyBackends,
        *,
        source: str,
        peer_addresses: tuple[str, ...],
        recheck: bool,
    ) -> None:
        """Configure the proxy for the hostnames of `services`.

        While `config` is None (not yet received from a manager), the proxy keeps its previous state. For
        `source`, see `WebProxy.ensure_running`.
        """
        sites = tuple(filter(None, map(resolve_site, services)))
        desired = sites, config, sticky_backends, source, peer_addresses
        if not recheck and self._applied == desired:
            return
        if not self._proxy.has_saved_state:
            if config is None:
                return
            self._proxy.save_initial_state(sites, config, sticky_backends, peer_addresses)
        try:
            is_new = await self._proxy.ensure_running(
                source, None if config is None else build_console_ca_bundle(config)
            )
            # An adopted or newly started process may have stale maps.
            if (is_new or self._applied != desired) and config is not None:
                # Open the socket before routing to it, so that the first request succeeds.
                problems = await self._sync_console_socket(config.console)
                self.problems = (
                    *problems,
                    *await self._proxy.configure(sites, config, sticky_backends, peer_addresses),
                )
            elif is_new or self._applied != desired:
                self.problems = ()
        except ProxyUnavailable as error:
            self.problems = (f"{INGRESS_UNAVAILABLE_PREFIX}{error}",)
        self._applied = None if self.problems else desired

    async def try_change_sticky_backends(self, sticky_backends: StickyBackends) -> bool:
        """Like `apply`, if nothing else has changed since. Return False if `apply` is needed after all."""
        applied, self._applied = self._applied, None
        if applied is not None and await self._proxy.try_change_sticky_backends(applied[2], sticky_backends):
            self._applied = (*applied[:2], sticky_backends, *applied[3:])
        return self._applied is not None

    async def follow_tasks(self, services: ServiceState) -> None:
        """Make the next request go to the current backends. Call this after they have been programmed."""
        try:
            await self._proxy.update_lanes(services)
        except ProxyUnavailable as error:
            self.problems = self.problems or (f"{INGRESS_UNAVAILABLE_PREFIX}{error}",)
            self._applied = None

    async def _sync_console_socket(self, console: str) -> tuple[str, ...]:
        """Open the console socket if the console has a hostname, else close it. Returns any problems."""
        if not console:
            self._console_socket.close()
            return ()
        try:
            await self._console_socket.open(lookup_proxy_owner())
        except OSError as error:
            return (
                (
                    f"cannot serve {console} on this node: cannot listen on {self._proxy.console_socket}: "
                    f"{error.strerror}"
                ),
            )
        return ()

    async def run(self) -> None:
        """Forward console connections until cancelled."""
        await self._console_socket.run()

    async def wait_for_exit(self) -> None:
        await self._proxy.wait_for_exit()

    async def stop(self) -> None:
        self._console_socket.close()
        await self._proxy.stop()

    def close(self) -> None:
        """Release local resources, leaving HAProxy running."""
        self._console_socket.close()
        self._proxy.close()
