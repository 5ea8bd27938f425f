"""Operating system interfaces: randomness, GC tuning, shutdown and systemd notification.

Random values and IDs are generated here and injected everywhere else, for testability.
"""

import gc
import os
import secrets
import socket
import subprocess
import threading
from contextlib import suppress
from random import Random

from node_agent.process import log_setup
from shoal_common.api.ids import Id, id_from_bytes
from shoal_common.rpc.tokens import encode_token_secret

INIT_QUERY_TIMEOUT = 60.0
"""Seconds to wait for the init system to report whether the host is shutting down.

Generous, because the host is busy stopping everything else at that point.
"""
_EXIT_MARGIN = 5.0
"""Extra seconds that systemd waits beyond the daemon's own exit deadline."""


def generate_id() -> Id:
    return id_from_bytes(secrets.token_bytes(16))


def generate_container_id() -> str:
    """Generate an ID in Docker's container ID format."""
    return secrets.token_hex(32)


def generate_token_secret() -> str:
    """Generate the secret part of a join token."""
    return encode_token_secret(secrets.token_bytes(16))


def generate_serial() -> int:
    """Generate a 159-bit certificate serial number (RFC 5280 4.1.2.2: positive, at most 20 octets)."""
    return secrets.randbits(159) | 1


def generate_key() -> bytes:
    """Generate a random 32-byte key."""
    return secrets.token_bytes(32)


def new_rng() -> Random:
    """Return a non-cryptographic random generator for jitter and election timeouts."""
    return Random(secrets.randbits(64))


GC_THRESHOLDS = 10_000, 4, 1_000_000


def tune_gc() -> None:
    """Tune the garbage collector to avoid event loop pauses.

    Full collections are left to the `memory` module, because they are slow with a large store. A younger
    collection scans at most 40,000 objects, which takes about 20 ms while a large state is loading.

    Only the imported modules are frozen (in `main` and `manager_loader`). Freezing a node would keep it after
    a role change.
    """
    gc.collect()
    gc.set_threshold(*GC_THRESHOLDS)


def set_exit_deadline(seconds: float, *, previous: threading.Timer | None = None) -> threading.Timer:
    """Force the process to exit after `seconds`, and extend systemd's stop timeout to match.

    Containers and state are as safe as after kill -9. `previous` is an earlier deadline to cancel.
    """

    def force_exit() -> None:
        log_setup.log_before_exit(f"shutdown timed out after {seconds:g} s, forcing exit")
        # A normal exit would wait for hung threads.
        os._exit(1)

    if previous is not None:
        previous.cancel()
    sd_notify(f"EXTEND_TIMEOUT_USEC={round((seconds + _EXIT_MARGIN) * 1e6)}")
    timer = threading.Timer(seconds, force_exit)
    timer.daemon = True
    timer.start()
    return timer


def is_host_stopping() -> bool:
    """Return True if systemd or SysV init reports that the host is shutting down. Blocking."""
    state = _read_command_output("systemctl", "is-system-running")
    # Fall back to SysV init, where runlevels 0 and 6 mean halt and reboot.
    return state == "stopping" or (
        state in {"", "offline", "unknown"} and _read_command_output("runlevel")[-1:] in {"0", "6"}
    )


def _read_command_output(*command: str) -> str:
    """Run a command and return its stripped output, or "" if it is missing or times out."""
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=INIT_QUERY_TIMEOUT, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return result.stdout.strip()


def is_supervised() -> bool:
    """Return True if systemd started this process, and so can start it again."""
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())


def sd_notify(state: str) -> None:
    """Send a state notification to systemd (sd_notify(3)). No-op if nothing is listening."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    # A leading `@` denotes an abstract socket.
    address = "\0" + path[1:] if path.startswith("@") else path
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
        sock.sendto(state.encode(), address)
