"""Manages the `shoal_wg` interface, using the kernel module or falling back to `wireguard-go`.

All calls block, so run them in a worker thread.

Mesh traffic must never leave unencrypted. An unreachable route for the subnet is installed first, and takes
effect whenever the interface is down or missing.
"""

import errno
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from ipaddress import IPv6Address
from pathlib import Path

from shoal_common.aio.detached_process import DetachedProcess
from shoal_common.api.network.wireguard import DEFAULT_MTU, WIREGUARD_PREFIX_LENGTH, is_mesh_address
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.rtnetlink import (
    add_address,
    add_unreachable_route,
    add_wireguard,
    delete_address,
    delete_link,
    delete_unreachable_route,
    get_link,
    list_ipv4_addresses,
    list_links,
    list_unreachable_routes,
    set_link,
)
from shoal_common.kernel.wireguard import KernelWireGuard, UserspaceWireGuard, WireGuardDevice
from worker.data_plane.plan.object_names import WIREGUARD_DEVICE

UNREACHABLE_ROUTE_METRIC = 4000
"""High enough that any other route takes precedence."""
WIREGUARD_GO = "wireguard-go"
WIREGUARD_MISSING_MESSAGE = (
    "the kernel does not support WireGuard. Use a kernel that does, or install the slower wireguard-go "
    "(Debian: `apt-get install wireguard-go`)"
)
NOT_PERMITTED_MESSAGE = "the WireGuard mesh requires CAP_NET_ADMIN, which shoald lacks on this node"
_START_POLL_ATTEMPTS, _START_POLL_INTERVAL = 500, 0.02
"""Polling for `wireguard-go` to start."""
_SYSCTL_DIR = Path("/proc/sys/net/ipv4/conf")
# The socket directory of wireguard-go is hard-coded, so bind-mount ours over it in a private mount namespace.
_LAUNCH_SCRIPT = 'mkdir -p /run/wireguard && mount --bind "$1" /run/wireguard && exec "$2" -f "$3"'


class WireGuardInterface:
    """A host's WireGuard network interface."""

    def __init__(self, directory: Path, name: str = WIREGUARD_DEVICE) -> None:
        """`directory` holds the control socket of wireguard-go."""
        self._directory = directory
        self._name = name
        self._mtu = DEFAULT_MTU
        self._process = DetachedProcess()
        self.driver = ""
        """Implementation in use: `kernel` or `wireguard-go`."""

    @property
    def _control_socket(self) -> Path:
        return self._directory / f"{self._name}.sock"

    def open(self, address: str, subnet: str) -> WireGuardDevice:
        """Open the device, creating the interface, address and route if missing. Raises OSError."""
        with closing(Netlink()) as netlink:
            netlink.execute(add_unreachable_route(subnet, metric=UNREACHABLE_ROUTE_METRIC))
            link = list_links(netlink).get(self._name)
            if link is not None and link.kind != "wireguard" and not self._control_socket.exists():
                # Left by a previous wireguard-go process, or created by other software.
                netlink.execute(delete_link(link.index))
                link = None
            if link is None:
                self._create(netlink)
            device = self._open_device()
            try:
                self._remove_stale_subnets(netlink, subnet)
                self._configure_link(netlink, address)
            except BaseException:
                device.close()
                raise
        return device

    def _create(self, netlink: Netlink) -> None:
        """Create the interface. Raises OSError if this host does not support WireGuard."""
        try:
            netlink.execute(add_wireguard(self._name, mtu=self._mtu))
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENODEV):
                raise
            self._start_wireguard_go()

    def _start_wireguard_go(self) -> None:
        """Start wireguard-go as a detached process that outlives the daemon."""
        executable = shutil.which(WIREGUARD_GO)
        if executable is None:
            raise OSError(errno.EOPNOTSUPP, WIREGUARD_MISSING_MESSAGE)
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._control_socket.unlink(missing_ok=True)
        command = ("unshare", "--mount", "--propagation", "private", "sh", "-c", _LAUNCH_SCRIPT)
        log_file = self._directory / "wireguard-go.log"
        self._process.start((*command, "sh", str(self._directory), executable, self._name), log=log_file)
        for _ in range(_START_POLL_ATTEMPTS):
            if self._is_responding():
                return
            if self._process.reap():
                break
            time.sleep(_START_POLL_INTERVAL)
        raise OSError(errno.EIO, f"{WIREGUARD_GO} failed to start. See {log_file}")

    def _is_responding(self) -> bool:
        try:
            UserspaceWireGuard(self._control_socket).read()
        except OSError:
            return False
        return True

    def _open_device(self) -> WireGuardDevice:
        if self._control_socket.exists():
            self.driver = WIREGUARD_GO
            return UserspaceWireGuard(self._control_socket)
        self.driver = "kernel"
        return KernelWireGuard(self._name)

    def _remove_stale_subnets(self, netlink: Netlink, subnet: str) -> None:
        """Remove the addresses and routes of previous mesh subnets."""
        index = get_link(netlink, self._name).index
        for stale_subnet in list_unreachable_routes(netlink, metric=UNREACHABLE_ROUTE_METRIC):
            if stale_subnet == subnet:
                continue
            for link_index, address, prefix_length in list_ipv4_addresses(netlink):
                if link_index == index and is_mesh_address(address, stale_subnet):
                    netlink.execute(delete_address(index, address, prefix_length))
            netlink.execute(delete_unreachable_route(stale_subnet, metric=UNREACHABLE_ROUTE_METRIC))

    def _configure_link(self, netlink: Netlink, address: str) -> None:
        link = get_link(netlink, self._name)
        if (address, WIREGUARD_PREFIX_LENGTH) not in {
            (assigned, prefix_length)
            for index, assigned, prefix_length in list_ipv4_addresses(netlink)
            if index == link.index
        }:
            netlink.execute(add_address(link.index, address, WIREGUARD_PREFIX_LENGTH))
        if not link.up or link.mtu != self._mtu:
            netlink.execute(set_link(link.index, mtu=self._mtu))
        # A relay forwards packets out of the interface on which they arrived.
        for setting, value in (("send_redirects", "0"), ("rp_filter", "2")):
            with suppress(OSError):
                (_SYSCTL_DIR / self._name / setting).write_text(value)

    def set_mtu(self, mtu: int) -> None:
        """Apply the MTU to the interface, now or when it is created. Raises OSError."""
        self._mtu = mtu
        with closing(Netlink()) as netlink:
            link = list_links(netlink).get(self._name)
            if link is not None and link.mtu != mtu:
                netlink.execute(set_link(link.index, mtu=mtu))

    def is_up(self) -> bool:
        """Return True if the interface exists and is up."""
        with closing(Netlink()) as netlink:
            link = list_links(netlink).get(self._name)
            return link is not None and link.up

    def remove(self) -> None:
        """Remove the interface and routes when the node leaves. wireguard-go exits with its interface."""
        remove_leftover_interface(self._name)
        self._process.reap()
        with suppress(OSError):
            self._control_socket.unlink(missing_ok=True)


def remove_leftover_interface(name: str = WIREGUARD_DEVICE) -> None:
    """Remove the interface and the routes that guard its subnet, on a host that is not in the mesh."""
    with closing(Netlink()) as netlink:
        link = list_links(netlink).get(name)
        if link is not None:
            netlink.execute(delete_link(link.index))
        for subnet in list_unreachable_routes(netlink, metric=UNREACHABLE_ROUTE_METRIC):
            netlink.execute(delete_unreachable_route(subnet, metric=UNREACHABLE_ROUTE_METRIC))


def check_wireguard_support() -> None:
    """Raise OSError if this host cannot run WireGuard. Probes with a temporary interface."""
    name = f"shoal_try{os.getpid() % 10_000}"
    with closing(Netlink()) as netlink:
        try:
            netlink.execute(add_wireguard(name, mtu=DEFAULT_MTU))
        except OSError as error:
            if error.errno == errno.EPERM:
                raise OSError(errno.EPERM, NOT_PERMITTED_MESSAGE) from error
            if error.errno not in (errno.EOPNOTSUPP, errno.ENODEV):
                raise
            if shutil.which(WIREGUARD_GO) is None:
                raise OSError(errno.EOPNOTSUPP, WIREGUARD_MISSING_MESSAGE) from error
            return
        netlink.execute(delete_link(get_link(netlink, name).index))


# -- host addresses ------------------------------------------------------------------------------------------
_HOST_LOCAL_PREFIXES = (
    "lo",
    "shoal",
    "sb-",
    "sv-",
    "sc-",
    "veth",
    "docker",
    "br-",
    "virbr",
    "podman",
    "cni",
    "lxc",
)
"""Name prefixes of interfaces that only reach local containers and VMs."""
_TUNNEL_KINDS = frozenset({"wireguard", "tun", "ipip", "gre", "sit", "vxlan"})
"""Excluded as endpoints, to avoid nested tunnels."""
_UNUSABLE_IPV6_FLAGS = 0x01 | 0x08 | 0x20 | 0x40
"""IPv6 address flags: temporary, DAD failed, deprecated and tentative."""


def list_host_addresses() -> tuple[str, ...]:
    """Return the addresses at which other nodes may be able to reach this host, IPv6 first."""
    with closing(Netlink()) as netlink:
        all_links = list_links(netlink).values()
        assigned = list_ipv4_addresses(netlink)
    external_links = {
        link.index: link.name
        for link in all_links
        if link.up and link.kind not in _TUNNEL_KINDS and not link.name.startswith(_HOST_LOCAL_PREFIXES)
    }
    ipv4_addresses = [address for index, address, _ in assigned if index in external_links]
    return (*_read_ipv6_addresses(frozenset(external_links.values())), *dict.fromkeys(ipv4_addresses))


def _read_ipv6_addresses(interfaces: frozenset[str]) -> Iterator[str]:
    try:
        lines = Path("/proc/thread-self/net/if_inet6").read_text().splitlines()
    except OSError:  # IPv6 is disabled
        return
    for line in lines:
        packed, _, _, scope, flags, name = line.split()
        # Scope 0 is global.
        if scope == "00" and not int(flags, 16) & _UNUSABLE_IPV6_FLAGS and name in interfaces:
            yield str(IPv6Address(bytes.fromhex(packed)))
