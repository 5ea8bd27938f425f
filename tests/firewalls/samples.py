"""Firewalls of real hosts, beside this file as `iptables-save -t filter` and `nft -j list table` printed
them. Counters, comments and chains that only translate addresses are left out.

Each host has 10.0.0.1 on eth0. Docker has made the bridges docker0, sb-net100000000 (an overlay's,
10.50.1.0/24), shoal_gw (172.30.0.0/16, without traffic between its containers) and br-others. Where it is not
there, tasks run on containerd. None has a rule of ours yet.

The rules were written by Debian's Docker 20.10.24, 26.1.5 and 28.5.2, ufw 0.36.2 and firewalld 1.3.3, in
network namespaces. Those of Docker 29 with `firewall-backend: nftables` come from `testkit/data_plane/docker_tables.py`.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from worker.data_plane.plan import iptables_rules, nft_rules
from worker.data_plane.plan.packet_filter import Firewall

_HERE = Path(__file__).parent
OPEN = "*filter\n:INPUT ACCEPT [0:0]\n:FORWARD ACCEPT [0:0]\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n"


class Sample(NamedTuple):
    snapshots: str
    """By iptables-save."""
    others: Sequence[Firewall]

    def firewalls(self, saved: str = "") -> list[Firewall]:
        """All of them, `saved` in the place of what iptables had."""
        return [iptables_rules.parse_filter_table(saved or self.snapshots, tool="iptables"), *self.others]


def _sample(rules: str, table: str = "") -> Sample:
    saved = (_HERE / f"{rules}.rules").read_text() if rules else OPEN
    return Sample(saved, nft_rules.parse_ruleset((_HERE / f"{table}.json").read_bytes()) if table else [])


HEALTHY = {
    "Docker 20.10": _sample("docker-20"),
    "Docker 26.1": _sample("docker-26"),
    "Docker 28.5": _sample("docker-28"),
    "Docker 20.10, ufw with the swarm's ports open": _sample("ufw-docker-20"),
    "Docker 28.5, ufw with the swarm's ports open": _sample("ufw-docker-28"),
    "Docker 28.5, firewalld with the swarm's ports open": _sample("docker-28", "firewalld-docker-28"),
    "Docker 28.5, firewalld that writes by iptables": _sample("firewalld-iptables-docker-28"),
    "containerd, firewalld that trusts the task bridges": _sample("", "firewalld-trusted"),
}
"""With our rules, all that a swarm needs passes."""
UFW = _sample("ufw")
"""containerd; ufw as it is installed, with ssh allowed."""
UFW_REJECTS = _sample("ufw-rejects")
"""The same after `ufw default reject incoming` and `ufw default reject routed`."""
FIREWALLD = _sample("", "firewalld")
"""containerd; firewalld with the swarm's ports open, and nothing said of the task bridges."""
DOCKER_29 = _sample("", "docker-29-nftables")


def after(saved: str, restore: str) -> str:
    """Return what `iptables-save` prints once `iptables-restore --noflush` was told this."""
    chains: dict[str, list[str]] = {
        line[1:].split()[0]: [line] for line in saved.splitlines() if line.startswith(":")
    }
    steps = [line for line in saved.splitlines() if line.startswith("-A")] + restore.splitlines()
    for step in steps:
        verb, _, rest = step.partition(" ")
        name, _, rule = rest.partition(" ")
        if verb.startswith(":"):
            chains[verb[1:]] = [step]
        elif verb == "-A":
            chains[name].append(step)
        elif verb == "-D":
            chains[name].remove(f"-A {rest}")
        elif verb == "-I":
            place, _, numbered = rule.partition(" ")
            at, rule = (int(place), numbered) if place.isdecimal() else (1, rule)
            assert at <= len(chains[name]), f"{name} has no place {at}"
            chains[name].insert(at, f"-A {name} {rule}")
        elif verb == "-F":
            del chains[name][1:]
        elif verb == "-X":
            assert len(chains[name]) == 1, f"{name} is not empty"
            assert f" -j {name}" not in str(chains), f"{name} is in use"
            del chains[name]
    lines = [chain[0] for chain in chains.values()] + [
        rule for chain in chains.values() for rule in chain[1:]
    ]
    return "\n".join(("*filter", *lines, "COMMIT", ""))
