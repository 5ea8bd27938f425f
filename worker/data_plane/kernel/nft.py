"""nftables bindings. Each call is one atomic transaction.

Each namespace has a persistent libnftables context. The context's netlink socket stays in the namespace where
it was created and works from any thread. The socket also pins the namespace, so the context must be closed
when the task exits. A change takes 0.23 ms, compared with 12 to 20 ms for the fallback of running `nft`.
"""

import ctypes
import re
import struct
import subprocess
from pathlib import Path
from typing import Protocol

from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import CURRENT_NETNS, enter_netns

NETLINK_NETFILTER = 12
"""Not defined by Python's socket module."""
_GET_GENERATION = 0xA10  # NFT_MSG_GETGEN of the nf_tables subsystem
_FD_SETSIZE = 1024


class NftError(Exception):
    """nftables rejected a transaction. No part of it was applied."""


class Ruleset(Protocol):
    """Handle to the nftables ruleset of one namespace."""

    netlink: Netlink
    """Netfilter socket for requests that bypass libnftables."""

    def run(self, text: str) -> str:
        """Apply the commands as one transaction, and return their output."""

    def read_generation(self) -> int:
        """Return the ruleset's generation ID, which every transaction by any process increments."""

    def close(self) -> None: ...


class LibraryRuleset:
    """Ruleset backed by libnftables.so.1."""

    def __init__(self, namespace: str | Path | None, library: ctypes.CDLL) -> None:
        self._lib = library
        with enter_netns(namespace):
            # Open this socket first: libnftables exits the process if the kernel lacks NETLINK_NETFILTER.
            self.netlink = Netlink(NETLINK_NETFILTER)
            self._context: int | None = library.nft_ctx_new(0)
        # Without buffering, the library writes to the daemon's stdout and stderr.
        library.nft_ctx_buffer_output(self._context)
        library.nft_ctx_buffer_error(self._context)

    def run(self, text: str) -> str:
        if self._lib.nft_run_cmd_from_buffer(self._context, text.encode()):
            raise NftError(self._lib.nft_ctx_get_error_buffer(self._context).decode(errors="replace").strip())
        output: bytes = self._lib.nft_ctx_get_output_buffer(self._context)
        # The context caches up to 512 KiB for each table in the namespace, which is out of date after any
        # commit. An empty script releases the cache, as a failed one does.
        self._lib.nft_run_cmd_from_buffer(self._context, b"")
        return output.decode(errors="replace")  # Third-party rule comments may use any encoding.

    def read_generation(self) -> int:
        return _read_generation(self.netlink)

    def close(self) -> None:
        if self._context is not None:
            self._lib.nft_ctx_free(self._context)
            self._context = None
            self.netlink.close()


class CommandRuleset:
    """Fallback ruleset that runs `nft -f -`."""

    def __init__(self, namespace: str | Path | None) -> None:
        with enter_netns(namespace):
            self.netlink = Netlink(NETLINK_NETFILTER)
            # A task's path contains its PID, which another process can get after the task exits.
            self._namespace = Path(CURRENT_NETNS).open("rb")  # noqa: SIM115

    def run(self, text: str) -> str:
        with enter_netns(f"/proc/self/fd/{self._namespace.fileno()}"):
            result = subprocess.run(
                ("nft", "-f", "-"), input=text, capture_output=True, text=True, errors="replace", check=False
            )
        if result.returncode:
            raise NftError(result.stderr.strip())
        return result.stdout

    def read_generation(self) -> int:
        return _read_generation(self.netlink)

    def close(self) -> None:
        self.netlink.close()
        self._namespace.close()


def _read_generation(netlink: Netlink) -> int:
    """Query the generation ID, which follows the nfgenmsg header and one attribute header."""
    (number,) = struct.unpack_from("!I", netlink.query(_GET_GENERATION, b"\0\0\0\0"), 8)
    return int(number)


def _load_library() -> ctypes.CDLL | None:
    """Load libnftables and declare its function signatures. Return None if it is missing or too old."""
    try:
        library = ctypes.CDLL("libnftables.so.1")
    except OSError:
        return None
    # In 0.9.8, all contexts share a table that each of them frees, which aborts the process. The library has
    # no version function, but this one was added in 1.0.2.
    if not hasattr(library, "nft_ctx_get_optimize"):
        return None
    # Without signatures, ctypes truncates pointers to 32-bit ints.
    context = ctypes.c_void_p
    library.nft_ctx_new.restype = context
    library.nft_ctx_new.argtypes = [ctypes.c_uint32]
    library.nft_ctx_free.argtypes = [context]
    library.nft_ctx_free.restype = None
    for name in ("nft_ctx_buffer_output", "nft_ctx_buffer_error"):
        getattr(library, name).argtypes = [context]
    for name in ("nft_ctx_get_output_buffer", "nft_ctx_get_error_buffer"):
        getattr(library, name).argtypes = [context]
        getattr(library, name).restype = ctypes.c_char_p
    library.nft_run_cmd_from_buffer.argtypes = [context, ctypes.c_char_p]
    return library


_LIBRARY = _load_library()


def open_ruleset(namespace: str | Path | None) -> Ruleset:
    """Open a namespace's ruleset with the fastest available backend. None means the current namespace."""
    if _LIBRARY is not None:
        ruleset = LibraryRuleset(namespace, _LIBRARY)
        if _are_all_descriptors_selectable():
            return ruleset
        ruleset.close()
    return CommandRuleset(namespace)


def _are_all_descriptors_selectable() -> bool:
    """Return True if no descriptor of this process, including a library's, is too high for select(2).

    Most versions of libnftables pass their socket to it, and abort the process if the descriptor is 1024 or
    higher. A node with hundreds of tasks or connections has that many. The descriptor table never shrinks.
    """
    size = re.search(rb"^FDSize:\s*(\d+)", Path("/proc/self/status").read_bytes(), re.MULTILINE)
    return size is not None and int(size[1]) <= _FD_SETSIZE
