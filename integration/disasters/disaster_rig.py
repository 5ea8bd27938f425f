"""A real swarm that is broken at random, with a database whose volumes must never be in use twice.

A seed decides what befalls it. `recovery_operator` has it back.
"""

import shutil
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from random import Random
from typing import Any

from integration.access.expired_certs import LIFETIME, age, authority_of
from node_agent.host_tools.recovery.inventory import read_log
from node_agent.state.quarantine import list_quarantined_logs
from testkit.api_client import RequestFailed
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed, run
from testkit.images import FOREVER
from testkit.waits import wait_until

IMAGE = "shoal-lab"
DATABASE = "db"
NO_ANSWER = (RequestFailed, OSError, HTTPException)


class Night:
    """One swarm and its hosts. `tell` gets each event."""

    def __init__(self, cluster: Cluster, archive: Path, rng: Random, tell: Callable[[str], object]) -> None:
        self.cluster, self.rng, self.tell = cluster, rng, tell
        self.gone: set[str] = set()
        """Hosts that burnt, with their disks."""
        self.cut: set[str] = set()
        """Hosts that are well and reach only one another."""
        self._with_log = {"m1", "m2", "m3"}
        """Managers whose log is whole."""
        self.written: list[str] = []
        """Configs that were acknowledged."""
        self.twice: set[str] = set()
        """Slots of the database that ran on two hosts at once."""
        first = cluster.bring_up(managers=3, workers=1, archive=archive, image=IMAGE)
        self._network = first.address.rpartition(".")[0]
        mount = "type=volume,source=data-{{.Task.Slot}},destination=/data,volume-label=io.shoal.sticky=true"
        quick = ("--detach", "--no-resolve-image", "--stop-grace-period", "1s")
        first.docker(
            "service",
            "create",
            "--name",
            DATABASE,
            "--replicas",
            "2",
            "--mount",
            mount,
            *quick,
            IMAGE,
            *FOREVER,
        )
        first.wait_running(DATABASE, 2)
        wait_until(lambda: not self.why_not(), what="the new swarm works")

    # -- what is there ---------------------------------------------------------------------------------------
    def present(self) -> list[Daemon]:
        return [daemon for name, daemon in self.cluster.daemons.items() if name not in self.gone]

    def write(self) -> None:
        """Create a config by some manager. It counts if that is acknowledged."""
        name = f"c{len(self.written)}-{self.rng.randrange(10**6)}"
        for daemon in self.rng.sample(self.present(), len(self.present())):
            if daemon.is_up:
                with suppress(CommandFailed):
                    daemon.docker("config", "create", name, "-", stdin=b"x", timeout=30)
                    self.written.append(name)
                    return

    def configs(self) -> set[str]:
        """Return the names of the swarm's configs."""
        return {one["Spec"]["Name"] for one in self.leading()[0].get("/configs")}

    def leading(self) -> list[Daemon]:
        """Return the managers that lead, by what each says of itself."""
        found = []
        for daemon in self.present():
            if daemon.is_up:
                with suppress(*NO_ANSWER):
                    me = daemon.get("/info")["Swarm"]["NodeID"]
                    if any(
                        node["ID"] == me and node.get("ManagerStatus", {}).get("Leader")
                        for node in daemon.get("/nodes")
                    ):
                        found.append(daemon)
        return found

    def why_not(self) -> str:
        """Return what is missing of one swarm to which all present hosts belong; empty if nothing is."""
        leading = self.leading()
        if len(leading) != 1:
            return f"{[daemon.name for daemon in leading]} lead"
        nodes: Sequence[Mapping[str, Any]] = leading[0].get("/nodes")
        ready = {node["Description"]["Hostname"] for node in nodes if node["Status"]["State"] == "ready"}
        return ", ".join(
            f"{daemon.name} is away"
            for daemon in self.present()
            if not daemon.is_up or daemon.name not in ready
        )

    def on_disks(self) -> set[str]:
        """Return the acknowledged configs that are in a log that is left."""
        found: set[str] = set()
        for daemon in self.present():
            if daemon.is_up:
                daemon.pause()
            with tempfile.TemporaryDirectory(prefix="shoal-logs-") as copy:
                for place in (
                    daemon.folder / "data" / "swarm",
                    *list_quarantined_logs(daemon.folder / "data"),
                ):
                    if (place / "raft").exists():
                        there = Path(copy, place.name)
                        shutil.copytree(place, there)
                        _, state = read_log(there)
                        found |= (
                            {one.spec.name for one in state.configs.values()} if state is not None else set()
                        )
            if daemon.is_up:
                daemon.resume()
        return found & set(self.written)

    def watch(self, over: threading.Event) -> None:
        """Look for a volume that two tasks use, until it is over."""
        while not over.wait(0.5):
            slots: Counter[str] = Counter()
            for daemon in self.present():
                with suppress(*NO_ANSWER, CommandFailed):
                    names = daemon.engine(
                        "ps", "--filter", f"name={DATABASE}.", "--format", "{{.Names}}"
                    ).split()
                    slots.update({name.split(".")[1] for name in names})
            self.twice |= {slot for slot, count in slots.items() if count > 1}

    # -- the disaster ----------------------------------------------------------------------------------------
    def fall(self) -> None:
        """Let one thing happen after the other, while people go on writing where that is possible."""
        authority = authority_of_any(self)
        blows: Sequence[Callable[[Daemon], None]] = (
            *(
                self.burn,
                self.kill,
                self.kill,
                self.lose_log,
                self.damage_log,
                self.lose_folder,
                self.cut_off,
                self.move,
                self.swap,
            ),
            partial(self.expire, authority),
        )
        for _ in range(self.rng.randint(3, 6)):
            for _ in range(self.rng.randint(0, 2)):
                self.write()
            managers = [daemon for daemon in self.present() if daemon.name.startswith("m")]
            blow, victim = self.rng.choice(blows), self.rng.choice([*managers, *self.present()])
            if blow in (self.burn, self.lose_log, self.damage_log, self.lose_folder):
                if self._with_log == {victim.name}:
                    continue  # without any log there is nothing to recover
                self._with_log.discard(victim.name)
            self.tell(f"disaster: {getattr(blow, '__name__', 'expire')} {victim.name}")
            blow(victim)
        self.write()

    def kill(self, daemon: Daemon) -> None:
        """End the daemon. Containers run on."""
        if daemon.is_up:
            daemon.kill()

    def burn(self, daemon: Daemon) -> None:
        if len(self.present()) > 2:
            self.kill(daemon)
            if containers := daemon.engine("ps", "-aq").split():
                daemon.engine("rm", "-f", *containers)
            self.cluster.lab.unplug(daemon.name)
            self.gone.add(daemon.name)

    def lose_log(self, daemon: Daemon) -> None:
        self.kill(daemon)
        shutil.rmtree(daemon.folder / "data" / "swarm" / "raft", ignore_errors=True)

    def damage_log(self, daemon: Daemon) -> None:
        self.kill(daemon)
        log = daemon.folder / "data" / "swarm" / "raft" / "log" / "data.mdb"
        if log.exists():
            log.write_bytes(self.rng.randbytes(log.stat().st_size))

    def lose_folder(self, daemon: Daemon) -> None:
        self.kill(daemon)
        shutil.rmtree(daemon.folder / "data" / "swarm", ignore_errors=True)

    def cut_off(self, daemon: Daemon) -> None:
        """Cut a host off from the others, but not from those that were cut off before."""
        self.cut.add(daemon.name)
        for name in self.cluster.daemons:
            if name not in self.cut:
                self.cluster.lab.cut(daemon.name, name)
                self.cluster.lab.cut(name, daemon.name)

    def mend_network(self) -> None:
        self.cluster.lab.heal()
        self.cut.clear()

    def move(self, daemon: Daemon) -> None:
        self.kill(daemon)
        daemon.host.move(f"{self._network}.{self.rng.randrange(100, 200)}/24")

    def swap(self, daemon: Daemon) -> None:
        """Two hosts exchange their addresses."""
        other = self.rng.choice(self.present())
        self.kill(daemon)
        self.kill(other)
        one, another = daemon.host.address, other.host.address
        daemon.host.move(f"{self._network}.99/24")
        other.host.move(f"{one}/24")
        daemon.host.move(f"{another}/24")

    def expire(self, authority: Any, daemon: Daemon) -> None:
        """The host was off for longer than its certificate lives."""
        self.kill(daemon)
        if (daemon.folder / "data" / "swarm" / "node.crt").exists():
            age(daemon, authority, days=LIFETIME / 86400 + 10)


def authority_of_any(night: Night) -> Any:
    """Return the swarm's CA from the log of a manager, which is restarted for that."""
    manager = night.cluster.daemons["m3"]
    manager.stop()
    authority = authority_of(manager)
    manager.start()
    wait_until(lambda: not night.why_not(), what="it is back")
    return authority


def token(manager: Daemon, role: str) -> str:
    return run(manager.host.command("docker", "-H", manager.url, "swarm", "join-token", "-q", role))
