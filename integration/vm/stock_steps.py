"""What the parts of `make test-vm` share: steps, checks and the command line."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.cluster_rig import REPOSITORY
from testkit.commands import CommandFailed, run
from testkit.stock_debian import SUITES, StockDebian, vm_skip_reason

RUNNING = "docker ps --no-trunc --quiet --filter label=com.docker.swarm.task.id | sort"


@contextmanager
def step(text: str) -> Iterator[None]:
    """Print the step's title and duration."""
    print(f"== {text}", flush=True)
    start = time.monotonic()
    yield
    print(f"    {time.monotonic() - start:.0f} s", flush=True)


def claim(what: str, *, held: bool, shown: str = "") -> None:
    if not held:
        raise AssertionError(f"expected that {what}{f': {shown}' if shown else ''}")


def copy_working_tree(root: Path) -> None:
    """Copy the working tree to /root/shoal on a mounted disk."""
    checkout = root / "root/shoal"
    checkout.mkdir()
    listed = run(
        ("git", "-C", str(REPOSITORY), "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    )
    files = [name for name in listed.split("\0") if (REPOSITORY / name).is_file()]
    files += ["shoal/console/vendor"] if (REPOSITORY / "shoal/console/vendor").exists() else []
    packed = subprocess.run(
        ("tar", "-C", str(REPOSITORY), "--null", "-T", "-", "-c"),
        input="\0".join(files).encode(),
        capture_output=True,
        check=True,
    )
    run(("tar", "-C", str(checkout), "--no-same-owner", "-x"), stdin=packed.stdout)


def check_haproxy_service(host: StockDebian, *expected: str) -> None:
    state = host.run("systemctl is-active haproxy; systemctl is-enabled haproxy; true")
    claim(f"haproxy.service is {' and '.join(expected)}", held=tuple(state.split()) == expected, shown=state)


def run_on_debian(run_steps: Callable[[str, Path], None], *, suite: str = "") -> int:
    """Call `run_steps` with the Debian suite and a temporary directory, and return the exit status."""
    suite = suite or os.environ.get("SUITE") or SUITES[-1]
    if suite not in SUITES:
        print(f"SUITE={suite} is not supported; use {' or '.join(SUITES)}", file=sys.stderr)
        return 2
    if reason := vm_skip_reason():
        print(f"make test-vm {reason}", file=sys.stderr)
        return 2
    start = time.monotonic()
    try:
        run_steps(suite, Path(tempfile.mkdtemp(prefix="stock-")))
    except (AssertionError, CommandFailed, TimeoutError, subprocess.SubprocessError) as error:
        print(f"FAILED: {error}")
        return 1
    print(f"All steps passed on Debian {suite} in {(time.monotonic() - start) / 60:.0f} minutes.")
    return 0
