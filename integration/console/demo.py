"""`make console-demo`: five nodes on this machine, a stack and some services, and the console.

Ctrl-C ends it all.
"""

import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.images import busybox_archive
from testkit.netlab import engine_skip_reason

STACK = REPOSITORY / "stack_specs" / "examples" / "demo.yml"
IMAGE = "shoal/demo"
TALK = 'i=0; while :; do i=$((i+1)); echo "request $i took $((i*7%90)) ms"; sleep 1; done'
SERVICES = (
    ("--name", "mail", "--replicas", "3", IMAGE, "sh", "-c", TALK),
    ("--name", "metrics", "--mode", "global", IMAGE, "sh", "-c", TALK),
    (
        "--name",
        "search",
        "--replicas",
        "2",
        "--constraint",
        "node.labels.disk==ssd",
        IMAGE,
        "sleep",
        "100000",
    ),  # waits: no node has it
    (
        "--name",
        "pay",
        "--replicas",
        "1",
        "--restart-delay",
        "5s",
        IMAGE,
        "sh",
        "-c",
        "sleep 2; echo no route to db:5432 >&2; exit 1",
    ),
)


def main() -> int:
    if reason := engine_skip_reason():
        sys.stderr.write(f"make console-demo: {reason}\n")
        return 1
    folder = Path(tempfile.mkdtemp(prefix="shoal-console-demo-"))
    try:
        with Cluster("show", folder, network="10.96.0") as cluster:
            sys.stdout.write("Starting five nodes. This takes about 30 seconds.\n")
            sys.stdout.flush()
            archive = busybox_archive(folder, {"demo-web": REPOSITORY / "integration" / "demo_web.sh"})
            first = cluster.bring_up(managers=3, workers=2, archive=archive, image=f"{IMAGE}:latest")
            fill(first)
            with suppress(KeyboardInterrupt):
                subprocess.run(
                    (sys.executable, "-m", "shoal.cli.main", "-H", first.url, "console"),
                    cwd=REPOSITORY,
                    check=False,
                )
    except KeyboardInterrupt:
        pass
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return 0


def fill(first: Daemon) -> None:
    """What runs, what waits and what fails."""
    first.shoal("secret", "create", "greeting", "-", stdin=b"the fish swim at dawn")
    first.shoal("stack", "deploy", "--detach", "-c", str(STACK), "demo")
    for service in SERVICES:
        first.shoal("service", "create", "--detach", "--no-resolve-image", *service)


if __name__ == "__main__":
    sys.exit(main())
