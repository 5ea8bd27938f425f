"""Multi-site network simulation on one machine: public hosts, and home networks behind NAT routers.

    with MultiSiteRig("far", directory) as sites:
        a = sites.public("a", "203.0.113.1/24", "2001:db8::1/64")
        h = sites.home("h", outside="203.0.113.21/24")

As in practice, all home networks use the same private subnet. Each host gets a daemon, initially stopped.
"""

from pathlib import Path
from types import TracebackType

from testkit.cluster_rig import Daemon
from testkit.netlab import Host, Lab, run_parallel

HOME_SUBNET_PREFIX = "192.168.1"


class MultiSiteRig:
    """A simulated Internet with one switch, plus one switch per home network."""

    def __init__(self, tag: str, directory: Path) -> None:
        self._tag = tag
        self._directory = directory
        self.internet = Lab(tag)
        self._home_labs: dict[str, Lab] = {}
        self.routers: dict[str, Host] = {}
        """NAT routers, keyed by the name of the host behind each."""
        self.daemons: dict[str, Daemon] = {}

    def __enter__(self) -> MultiSiteRig:
        self.internet.create()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.destroy()

    def destroy(self) -> None:
        run_parallel(Daemon.destroy, self.daemons.values())
        self.daemons.clear()
        for lab in (*self._home_labs.values(), self.internet):
            lab.destroy()

    # -- hosts -----------------------------------------------------------------------------------------------
    def public(self, name: str, *addresses: str) -> Daemon:
        """Add a host with public IPv4 or IPv6 addresses in CIDR notation, and return its daemon."""
        host = self.internet.host(name, addresses[0])
        for address in addresses[1:]:
            host.run("ip", "addr", "add", address, "dev", "eth0", "nodad")
        return self._add_daemon(host, name)

    def home(self, name: str, *, outside: str, random_ports: bool = False) -> Daemon:
        """Add a host behind a NAT router with the public address `outside`, and return its daemon.

        `random_ports` simulates symmetric NAT: the source port differs unpredictably for each destination.
        """
        lab = self._home_labs[name] = Lab(f"{self._tag}{len(self._home_labs)}")
        lab.create()
        host = lab.host(name, f"{HOME_SUBNET_PREFIX}.10/24")
        router = self.routers[name] = self.internet.host(f"r-{name}", outside)
        # Attach the router's second interface to the home switch.
        inner = lab.host("router", f"{HOME_SUBNET_PREFIX}.1/24")
        inner.run("ip", "link", "set", "eth0", "netns", router.name, "name", "eth1")
        router.run("ip", "addr", "add", f"{HOME_SUBNET_PREFIX}.1/24", "dev", "eth1")
        router.run("ip", "link", "set", "eth1", "up")
        router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        nat_action = "masquerade fully-random" if random_ports else "masquerade"
        for command in (
            "add table ip nat",
            "add chain ip nat post { type nat hook postrouting priority 100; }",
            f"add rule ip nat post oifname eth0 {nat_action}",
            # Drop unsolicited packets, as home routers do. A reply would occupy the port of a later
            # connection.
            "add chain ip nat in { type filter hook input priority 0; }",
            "add rule ip nat in iifname eth0 ct state established,related accept",
            "add rule ip nat in iifname eth0 drop",
        ):
            router.run("nft", command)
        host.run("ip", "route", "add", "default", "via", f"{HOME_SUBNET_PREFIX}.1")
        return self._add_daemon(host, name)

    def move(self, name: str, *addresses: str) -> None:
        """Change the public addresses of a host, or of its NAT router.

        The router's conntrack entries are flushed.
        """
        router = self.routers.get(name)
        if router is None:
            host = self.daemons[name].host
            host.move(addresses[0])
            for address in addresses[1:]:
                host.run("ip", "addr", "add", address, "dev", "eth0", "nodad")
            return
        router.move(addresses[0])
        router.run("conntrack", "-F")

    def _add_daemon(self, host: Host, name: str) -> Daemon:
        daemon = self.daemons[name] = Daemon(host, name, self._directory / name)
        return daemon
