"""How long `shoal cluster upgrade` takes for three managers and a worker of the previous release.

Each server has a real installation, and gets a new Python. The downloads are local, pip compiles no bytecode,
and all servers share this machine's CPUs. A global service answers requests through every node meanwhile.
"""

import argparse
import re
import shutil
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from bench.report import Measurement, publish_results
from testkit.cloud_lab import Cloud
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.releases import PREVIOUS_RELEASE
from testkit.traffic import HOST_NAME, Traffic

SERVERS = ("m1", "m2", "m3", "w1")
SERVER_COMMAND = "hostname >/index.html; exec httpd -f -h /"


def set_up(cloud: Cloud) -> None:
    old_client = cloud.install_release(PREVIOUS_RELEASE)
    cloud.create_cluster(old_client, *SERVERS)
    shutil.copy(busybox_archive(cloud.directory), cloud.directory / "app/root.tar")
    old_client("swarm", "update", "--share-images")
    old_client("import", "--change", "ENV PATH=/bin", "root.tar", "localhost/box")
    flags = ("--name", "web", "--mode", "global", "--web", f"{HOST_NAME}=80", "--update-monitor", "1ms")
    old_client("service", "create", "--quiet", *flags, "localhost/box", "sh", "-c", SERVER_COMMAND)


def time_upgrade(cloud: Cloud) -> list[tuple[float, str]]:
    """Return each line of the command's output, with the seconds since its start."""
    start, lines = time.monotonic(), []
    with cloud.shoal.start("cluster", "upgrade") as process:
        for line in process.stdout or ():
            lines.append((time.monotonic() - start, line))
            print(f"{lines[-1][0]:6.1f} {line}", end="", flush=True)
    if process.returncode:
        raise RuntimeError(f"the upgrade exited with {process.returncode}")
    return lines


def summarize(lines: list[tuple[float, str]], traffic: Traffic, restarted: int) -> list[Measurement]:
    def find(pattern: str) -> list[float]:
        return [at for at, line in lines if re.search(pattern, line)]

    uploaded, installed = find("^Saved a snapshot")[0], find("restarting|come back|checking the new")[0]
    restarts = [after - before for before, after in pairwise((installed, *find(": upgraded$")))]
    return [
        Measurement("whole command", "s", [lines[-1][0]]),
        Measurement("checks and upload", "s", [uploaded]),
        Measurement("installation on all nodes", "s", [installed - uploaded]),
        Measurement("restart and trial of a node", "s", restarts),
        Measurement("failed requests", f"of {len(traffic.samples)}", [len(traffic.failures)]),
        Measurement("restarted containers", f"of {len(SERVERS)}", [restarted]),
    ]


def main() -> int:
    argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0]).parse_args()
    with tempfile.TemporaryDirectory(prefix="upgrade-") as directory, Lab("upgrade") as lab:
        cloud = Cloud(lab, Path(directory), zones=1)
        try:
            set_up(cloud)
            containers = cloud.list_containers()
            addresses = [server.address for server in cloud.servers.values()]
            with Traffic(cloud.shoal.host, addresses, port=80, target="/", pause=0.5) as traffic:
                lines = time_upgrade(cloud)
            restarted = sum(pids != containers[name] for name, pids in cloud.list_containers().items())
        finally:
            cloud.destroy_servers()
    publish_results("upgrade", summarize(lines, traffic, restarted))
    return 0


if __name__ == "__main__":
    sys.exit(main())
