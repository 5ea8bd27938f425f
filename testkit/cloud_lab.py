"""A cloud provider in network namespaces: three routed zones, public addresses and a default-deny firewall.

A server has a public address and one in its zone of 10.0.0.0/16. It reaches the other zones and a VPN client
only through its default route. The public range is reserved for documentation, and the lab has no route out.
"""

import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path

from testkit.commands import run
from testkit.containerd_rig import find_containerd
from testkit.laptop import Laptop, install_client
from testkit.netlab import Host, Lab, run_parallel
from testkit.releases import extract_release
from testkit.ssh_host import SshHost

NEIGHBORS = ("10.0.0.50", "10.0.16.50", "10.0.32.50", "10.8.0.50")
"""A host in each zone, and the VPN client."""
_FIREWALL = """
table bridge cloud {
    set closed { type inet_service; }
    chain servers {
        udp dport @closed drop
        tcp dport != 7946 tcp dport @closed drop
        tcp flags & (syn | ack) != syn accept
        tcp dport { 22, 80, 443, 2377, 7946 } accept
        udp dport { 4789, 7946, 51820 } accept
        udp sport 53 accept
        drop
    }
    chain forward { type filter hook forward priority 0; ip daddr 203.0.113.0/26 jump servers; }
}
"""
_NAT = """
table ip provider {{
    chain inbound {{
        type nat hook prerouting priority -100
        ip saddr {private} ip daddr {public} drop
        ip daddr {public} dnat to {private}
    }}
    chain outbound {{ type nat hook postrouting priority 100; ip saddr {private} snat to {public}; }}
}}
"""
_START_FIREWALL = {
    "ufw": "ufw logging off; ufw allow 22/tcp; ufw --force enable",
    "firewalld": """
        mkdir -p /run/dbus; dbus-daemon --system --fork
        sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf
        firewalld --nofork --log-target console >/var/log/firewalld.log 2>&1 &
        timeout 60 sh -c 'until firewall-cmd --state; do sleep 2; done' || { cat /var/log/firewalld.log >&2; exit 1; }
    """,
}


class Cloud:
    def __init__(self, lab: Lab, directory: Path, *, zones: int = 3) -> None:
        self.lab, self.directory, self._key = lab, directory, directory / "key"
        self.servers: dict[str, SshHost] = {}
        self._zones, self._rented = zones, 0
        venv, self._downloads = install_client(directory)
        run(("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self._key)))
        self.shoal = Laptop(lab.host("laptop", "203.0.113.100/24"), directory, venv, self._key)
        router = lab.host("router", "192.0.2.1/32")
        router.run("sysctl", "net.ipv4.ip_forward=1")
        for number, address in enumerate(NEIGHBORS):
            gateway = f"{address.rpartition('.')[0]}.1"
            router.run("ip", "address", "add", f"{gateway}/20", "dev", "eth0")
            lab.host(f"n{number}", f"{address}/20").run("ip", "route", "add", "default", "via", gateway)
        self._run_nft(_FIREWALL)

    def install_release(self, version: str) -> Callable[..., str]:
        """Install an earlier client on the laptop, with Debian's Python, and return a function that runs it."""
        source = extract_release(version, self.directory / f"source-{version}")
        venv = self.directory / f"venv-{version}"
        run(("/usr/bin/python3", "-m", "venv", str(venv)), timeout=600)
        # The servers reach no index, and this release has other versions of the dependencies.
        pip, wheels = str(venv / "bin/pip"), str(self._downloads)
        pins = ("-c", str(source / "constraints.txt"))
        run((pip, "wheel", *pins, "-f", wheels, "-w", wheels, str(source)), timeout=900)
        wheel = next(self._downloads.glob("shoal-*.whl"))
        run((pip, "install", "--no-compile", "--no-index", *pins, "-f", wheels, str(wheel)), timeout=900)
        wheel.unlink()
        return partial(self.shoal, program=str(venv / "bin/shoal"))

    def create_cluster(self, client: Callable[..., str], *names: str) -> None:
        """Rent the first servers, and form a cluster. Those whose names begin with `m` are managers.

        The others get a copy of the first one's installation, as from a disk image, which saves most of the time.
        """
        first, *_ = map(self.rent, names)
        client("cluster", "create", f"root@{first.address}", "--advertise-addr", "10.0.0.11")
        paths = "opt/shoal* usr/local/bin/shoal* etc/systemd/system/shoald.*"
        first.run(f"cd /; tar -cf var/lib/shoal/installation.tar {paths}")
        (self.directory / names[0] / "state/installation.tar").move_into(self._downloads)

        def add(name: str) -> None:
            server = self.servers[name]
            server.run("tar -xf /opt/wheels/installation.tar -C /")
            client("node", "add", f"root@{server.address}", *["--manager"] * name.startswith("m"))

        run_parallel(add, names[1:])

    def list_containers(self) -> dict[str, list[str]]:
        """Return the first process of each container, which has the PID 1 in its own namespace."""
        script = r"grep -lsP '^NSpid:\t\d+\t1$' /proc/[0-9]*/status || true"
        return {name: server.run(script).split() for name, server in self.servers.items()}

    def close_ports(self, *ports: int) -> None:
        """Of the ports that any cluster may need, close exactly these. Of 7946, only UDP is closed."""
        elements = "".join(f"; add element bridge cloud closed {{ {port} }}" for port in ports)
        self._run_nft(f"flush set bridge cloud closed{elements}")

    def open_port(self, port: int) -> None:
        self._run_nft(f"insert rule bridge cloud servers tcp dport {port} accept")

    def _run_nft(self, script: str) -> None:
        with self.lab.on_the_wire():
            run(("nft", "-f", "-"), stdin=script.encode())

    def rent(
        self, name: str, *, firewall: str = "", behind_nat: bool = False, root: Path | None = None
    ) -> SshHost:
        """Boot a server in the next zone. Its `address` is the public one."""
        zone = f"10.0.{self._rented % self._zones * 16}"
        self._rented += 1
        public = f"203.0.113.{self._rented}"
        if behind_nat:
            host = self._add_translated_host(name, public)
        else:
            host = self.lab.host(name, f"{public}/24")
            host.run("ip", "address", "add", f"{zone}.{10 + self._rented}/20", "dev", "eth0")
            host.run("ip", "route", "add", "default", "via", f"{zone}.1")
        server = SshHost(
            host, name, self.directory / name, wheels=self._downloads, key=self._key, root=root or Path("/")
        )
        server.address = public
        self.servers[name] = server
        self.shoal.trust(server.address, host_key=Path(f"{self._key}.pub").read_text())
        server.run("echo 'compile = false' >>/etc/pip.conf")
        if firewall:
            self.install(server, firewall)
            server.run(_START_FIREWALL[firewall])
        return server

    def _add_translated_host(self, name: str, public: str) -> Host:
        """Add a host on 172.31.0.0/20, which no zone reaches. It cannot connect to its own public address."""
        private, gateway = f"172.31.0.{self._rented}", f"172.31.1.{self._rented}"
        router = self.lab.host(f"nat{self._rented}", f"{public}/24")
        router.run("ip", "address", "add", f"{gateway}/20", "dev", "eth0")
        redirects = (f"net.ipv4.conf.{device}.send_redirects=0" for device in ("all", "eth0"))
        router.run("sysctl", "net.ipv4.ip_forward=1", *redirects)
        router.run("nft", _NAT.format(public=public, private=private))
        host = self.lab.host(name, f"{private}/20")
        host.run("ip", "route", "add", "default", "via", gateway)
        return host

    def install(self, server: SshHost, package: str) -> None:
        """Install a Debian package on the server only. A firewall must never run on the test machine."""
        archives = self._downloads / package
        if not archives.exists():
            (archives / "partial").mkdir(parents=True)
            options = (
                f"-oDir::Cache::archives={archives}",
                "-oDebug::NoLocking=1",
                "--no-install-recommends",
            )
            run(
                ("apt-get", "install", "-qq", "--download-only", "--reinstall", *options, package),
                timeout=600,
            )
        server.run(f"DEBIAN_FRONTEND=noninteractive dpkg --no-triggers -i /opt/wheels/{package}/*.deb")

    def replace_docker_with_containerd(self, server: SshHost) -> None:
        """Make a running containerd the server's only engine."""
        programs = self._downloads / "containerd"
        programs.mkdir(exist_ok=True)
        for name in ("containerd", "containerd-shim-runc-v2"):
            if not (programs / name).exists():
                shutil.copy(shutil.which(name, path=find_containerd()[0]) or name, programs)
        server.run("""
            rm -f $(which -a dockerd docker podman || true)
            ln -s /opt/wheels/containerd/* /usr/local/bin
            mkdir -p /var/lib/containerd; mount -t tmpfs none /var/lib/containerd
            rm -f /etc/containerd/config.toml
            setsid containerd </dev/null >/var/log/containerd.log 2>&1 &
            timeout 60 sh -c 'until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done'
        """)

    def deny_kernel_networking(self, server: SshHost) -> None:
        """Run the server's daemon without CAP_NET_ADMIN, so that it uses the userspace proxy."""
        server.run("""
            mkdir -p /var/lib/docker; mount -t tmpfs none /var/lib/docker
            setsid dockerd </dev/null >/var/log/dockerd.log 2>&1 &
            timeout 60 sh -c 'until docker version; do sleep 1; done'
            mv /usr/bin/systemctl /usr/bin/systemctl.real
            printf '#!/bin/sh\\nexec setpriv --bounding-set=-net_admin systemctl.real "$@"\\n' >/usr/bin/systemctl
            chmod +x /usr/bin/systemctl
        """)

    def destroy_servers(self, *names: str) -> None:
        """Destroy the named servers, or all of them."""
        for name in names or list(self.servers):
            server = self.servers.pop(name)
            try:
                (self.directory / f"{name}.log").write_text(server.run("cat /var/log/shoal*.log || true"))
            finally:
                server.power_off()
                self.lab.unplug(name)
