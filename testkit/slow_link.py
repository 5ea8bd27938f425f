"""Delay, packet loss and limited bandwidth on a lab host's link. See `Lab.set_link`.

Not every kernel has netem, so VDE's `wirefilter` delays and drops the packets between two tap devices:

    host -- veth -- bridge -- tap -- wirefilter -- tap -- switch

The second tap takes over the name of the switch port, so that partitions still apply.
"""

import itertools
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import NamedTuple

from testkit.commands import run
from testkit.waits import wait_until

_numbers = itertools.count()


class LinkQuality(NamedTuple):
    """Each value applies to each direction. A packet between two such hosts passes both of their links."""

    delay_ms: float = 0
    loss_percent: float = 0
    megabits: float = 0
    """Per second, behind a queue of 100 ms. Zero is unlimited."""


def slow_link_skip_reason() -> str:
    missing = [tool for tool in ("vde_switch", "wirefilter", "tc") if shutil.which(tool) is None]
    return f"needs {', '.join(missing)}" if missing else ""


class SlowLink:
    def __init__(self, namespace: str, port: str, quality: LinkQuality) -> None:
        self._namespace, self._port = namespace, port
        number = next(_numbers)
        self._veth, self._bridge, self._tap = (f"{kind}{number}" for kind in ("wire", "join", "near"))
        self._directory = Path(tempfile.mkdtemp(prefix="link-"))
        self._processes: list[subprocess.Popen[bytes]] = []
        far, hub = f"far{number}", self._directory / "hub"
        self._ip(*(f"tuntap add {tap} mode tap" for tap in (self._tap, far)))
        self._start("vde_switch", "--hub", "--tap", self._tap, "--sock", str(hub))
        wait_until((hub / "ctl").exists, what="the hub listens")
        self._start(
            "wirefilter",
            "-v",
            f"{hub}:tap://{far}",
            "-d",
            str(quality.delay_ms),
            "-l",
            str(quality.loss_percent),
        )
        self._ip(*(f"link set {tap} txqueuelen 10000 up" for tap in (self._tap, far)))
        wait_until(lambda: "LOWER_UP" in self._ip(f"link show {far}"), what="wirefilter is attached")
        for tap in (self._tap, far) if quality.megabits else ():
            limit = ("tbf", "rate", f"{quality.megabits}mbit", "burst", "16k", "latency", "100ms")
            run(("tc", "-n", namespace, "qdisc", "add", "dev", tap, "root", *limit))
        self._ip(
            f"link add {self._bridge} up type bridge",
            f"link set {self._tap} master {self._bridge}",
            *_rename(port, self._veth, f"master {self._bridge}"),
            *_rename(far, port, self._read_master()),
        )

    def remove(self) -> None:
        """Connect the host directly again."""
        self._ip(
            *(f"link del {device}" for device in (self._port, self._tap, self._bridge)),
            *_rename(self._veth, self._port, self._read_master()),
        )
        self.stop()

    def stop(self) -> None:
        for process in self._processes:
            process.kill()
            process.communicate()
        shutil.rmtree(self._directory)

    def _read_master(self) -> str:
        return "master switch" if "master switch" in self._ip(f"link show {self._port}") else "nomaster"

    def _ip(self, *commands: str) -> str:
        return run(("ip", "-n", self._namespace, "-batch", "-"), stdin="\n".join(commands).encode())

    def _start(self, *command: str) -> None:
        # Both programs exit when their input closes. A high priority keeps the delay steady under load.
        command = ("nsenter", f"--net=/run/netns/{self._namespace}", "nice", "-n", "-10", *command)
        self._processes.append(
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            )
        )


def _rename(old: str, new: str, master: str) -> tuple[str, ...]:
    return f"link set {old} down", f"link set {old} name {new}", f"link set {new} {master} up"
