"""Rows of the table for host firewalls, NAT, system tools and laptops."""

import json
import re
import socket
import sys
from copy import copy

import pytest

from integration.installation.test_cloud import edit_client
from integration.installation.test_provision import says
from integration.surroundings.site import Site, Surrounding, find_firewall_fixes
from testkit.cloud_lab import Cloud
from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.debian_roots import ensure_unstable_root
from testkit.ssh_host import SUDO_USER, SshHost

FINAL_REJECT = """
iptables -A INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT
iptables -A INPUT -i lo -j ACCEPT
iptables -A INPUT -p tcp --dport 22 -j ACCEPT
iptables -A INPUT -j REJECT --reject-with icmp-host-prohibited
iptables -A FORWARD -j REJECT --reject-with icmp-host-prohibited
"""
"""As on Oracle Cloud's Ubuntu images."""
DROP_POLICY = """
nft 'table inet filter {
    chain input {
        type filter hook input priority filter; policy drop
        ct state vmap { established : accept, related : accept, invalid : drop }
        iifname lo accept
        tcp dport 22 accept
    }
    chain forward { type filter hook forward priority filter; policy drop; }
}'
"""


def check_closed(site: Site, *ports: int) -> None:
    """The provider's firewall allows these ports, so only the host's can close them."""
    for port in ports:
        with site.shoal.host.inside(), pytest.raises(OSError, match=r"timed out|No route"):
            socket.create_connection((site.server.address, port), timeout=2).close()


class Ufw(Surrounding):
    def rent(self, cloud: Cloud, name: str) -> SshHost:
        return cloud.rent(name, firewall="ufw")

    def check(self, site: Site) -> None:
        check_closed(site, 2377)


class OwnRules(Surrounding):
    """A firewall that no tool manages. Only its administrator opens it to the outside."""

    def __init__(self, script: str) -> None:
        self._script = script

    def arrange(self, site: Site) -> None:
        site.server.run(self._script)

    def follow_advice(self, site: Site) -> None:
        check_closed(site, 80, 443)
        assert says(" ".join(find_firewall_fixes(site.create_output)), "dport 80", "dport 443")
        fixes = "\n".join(find_firewall_fixes(site.up_output))
        assert says(fixes, "dport 80", "dport 443")
        assert "dport 53" not in fixes
        site.server.run(fixes)
        if "--acme-retry" in site.up_output:
            site.shoal("swarm", "update", "--acme-retry")

    def check(self, site: Site) -> None:
        check_closed(site, 2377, 7946)
        site.server.run("shoal swarm leave --force")
        assert not re.search("SHOAL-|shoal internal", site.server.run("nft list ruleset"))


class Nat(Surrounding):
    """Two servers that have only private addresses, as on AWS, and a third at another provider."""

    def rent(self, cloud: Cloud, name: str) -> SshHost:
        return cloud.rent(name, behind_nat=True)

    def check(self, site: Site) -> None:
        shoal = site.shoal
        assert says(site.create_output.partition("Next steps")[2], site.server.address)
        neighbor, elsewhere = self.rent(site.cloud, "neighbor"), site.cloud.rent("elsewhere")
        shoal("node", "add", f"root@{neighbor.address}")
        assert says(shoal("node", "add", f"root@{elsewhere.address}", status=1), "swarm update --wireguard")
        shoal("swarm", "update", "--wireguard")
        shoal("node", "add", f"root@{elsewhere.address}")
        assert says(shoal("swarm", "join-token", "worker"), f"{site.server.address}:2377")
        for name, server in site.cloud.servers.items():
            (node,) = json.loads(shoal("node", "inspect", name))
            assert node["Shoal"]["WireGuard"]["ExternalAddr"] == server.address
            site.wait_for_page(server.address)


class RustTools(Surrounding):
    """Debian unstable with sudo-rs, uutils and Python 3.14, like a current Ubuntu."""

    user = SUDO_USER

    def rent(self, cloud: Cloud, name: str) -> SshHost:
        return cloud.rent(name, root=ensure_unstable_root())

    def arrange(self, site: Site) -> None:
        versions = site.server.run("sudo --version 2>&1; cp --version; python3 --version")
        assert re.search(r"(?s)sudo-rs.*uutils.*Python 3\.14", versions), versions

    def check(self, site: Site) -> None:
        observe = "cat /run/unit.pid; echo; shoal ps -q | sort"
        daemon, *containers = site.server.run(observe).split()
        with edit_client(site.cloud, "shoal_common/version.py", "\nVERSION", "\n# upgraded\nVERSION"):
            site.shoal("cluster", "upgrade")
        site.server.run(
            """grep upgraded "$(dirname "$(readlink /usr/local/bin/shoald)")"/../lib/*/*/shoal_common/version.py"""
        )
        new_daemon, *new_containers = site.server.run(observe).split()
        assert (new_daemon != daemon, new_containers) == (True, containers)
        site.wait_for_page()


class NewLaptop(Surrounding):
    """The README's `uv tool install`, in a clone of HEAD by a Git that converts to CRLF."""

    def arrange(self, site: Site) -> None:
        clone, tools = site.cloud.directory / "clone", site.cloud.directory / "tools"
        run(
            (
                "git",
                "clone",
                "--quiet",
                "--shared",
                "--config=core.autocrlf=true",
                str(REPOSITORY),
                str(clone),
            )
        )
        assert b"\r" not in (clone / "packaging/install.sh").read_bytes()
        uv = ("env", f"UV_TOOL_DIR={tools}", f"UV_TOOL_BIN_DIR={tools}/bin", sys.executable, "-m", "uv")
        run((*uv, "tool", "install", "--python", sys.executable, str(clone)), timeout=900)
        site.shoal = copy(site.shoal)
        site.shoal.venv = tools / "shoal"
        assert site.shoal("-c", "import sys; print(sys.platform)", program="python") == "darwin\n"
