"""TLS certificate verification settings that match the Docker client and daemon."""

import asyncio
import ssl


def apply_docker_verify_flags(context: ssl.SSLContext) -> None:
    """Accept intermediate certificates as trust anchors, and disable strict X.509 checks.

    Python enables the strict checks by default, and would reject certificates created by following
    Docker's documentation.
    """
    context.verify_flags = (context.verify_flags & ~ssl.VERIFY_X509_STRICT) | ssl.VERIFY_X509_PARTIAL_CHAIN


async def load_client_context(roots: str = "") -> ssl.SSLContext:
    """Return a TLS context that trusts `roots` (PEM), or the system CAs if `roots` is empty.

    Certificates are loaded in a thread. The system store takes 40 ms of CPU time, or up to a second on a busy
    host, and a leader that blocks for that long loses leadership.
    """
    context = await asyncio.to_thread(ssl.create_default_context, cadata=roots or None)
    apply_docker_verify_flags(context)
    return context
