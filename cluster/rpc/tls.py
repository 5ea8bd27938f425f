"""Mutual TLS for the RPCs, with TLS 1.3 only, and our certificate for other connections.

grpcio can neither require a minimum version nor make the client's certificate optional. Our keys are ECDSA,
so if TLS 1.2 only has an RSA suite, such a handshake always fails. The server also refuses connections that
do not report TLSv1.3.
"""

import os
import resource
import ssl

import grpc

from cluster.kernel.syscalls import memfd_create
from cluster.rpc.identity import Identity

MAX_MESSAGE = 4 * 1024 * 1024
"""Bytes. Larger data is sent in several messages."""

_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    # Pings also test connections without a call, in any number.
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
]
_HANDSHAKE_WITHIN_MS = 10_000
"""Time for a handshake. gRPC's default is two minutes."""
_PING_EVERY_MS, _PING_ANSWERED_WITHIN_MS = 1_000, 2_000
"""Times after which a caller notices a dead manager, without power or network. It must reach the next manager
before that one counts it as lost.
"""
_PINGS = [
    ("grpc.keepalive_time_ms", _PING_EVERY_MS),
    ("grpc.keepalive_timeout_ms", _PING_ANSWERED_WITHIN_MS),
]


def server_options() -> list[tuple[str, int]]:
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return [
        ("grpc.server_handshake_timeout_ms", _HANDSHAKE_WITHIN_MS),
        ("grpc.max_allowed_incoming_connections", descriptors * 3 // 4),  # the rest of the daemon keeps some
        *_OPTIONS,
        # Otherwise a second daemon could listen at the same port, and would get some of the connections.
        ("grpc.so_reuseport", 0),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", 5_000),
        ("grpc.http2.min_ping_interval_without_data_ms", _PING_EVERY_MS // 2),
        # Callers ping every second. gRPC would cut them off for that.
        ("grpc.http2.max_ping_strikes", 0),
    ]


def channel_options(address: str, expected_name: str) -> list[tuple[str, int | str]]:
    """Return the options.

    `expected_name` is the name in the server's certificate: `swarm-manager` or a node's id.
    """
    # A unix socket leads to this daemon's own manager, which cannot vanish alone. Each ping wakes a dozen
    # threads.
    pings = () if address.startswith("unix:") else _PINGS
    return [
        *_OPTIONS,
        *pings,
        # Certificates name a role and a node's id, and no address.
        ("grpc.ssl_target_name_override", expected_name),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # The time for TCP and TLS over a slow line, or while many others connect.
        ("grpc.min_reconnect_backoff_ms", 5_000),
        ("grpc.max_reconnect_backoff_ms", 1_000),
        # A call that broke may have taken effect, so only its caller can decide to repeat it.
        ("grpc.enable_retries", 0),
        # The environment may have one for images, but nodes call each other directly.
        ("grpc.enable_http_proxy", 0),
    ]


def channel_credentials(identity: Identity) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(
        identity.roots.encode(), identity.key.encode(), identity.certificate.encode()
    )


def server_configuration(identity: Identity) -> object:
    return grpc.ssl_server_certificate_configuration(
        [(identity.key.encode(), identity.certificate.encode())], identity.roots.encode()
    )


def load_identity(context: ssl.SSLContext, identity: Identity) -> None:
    """Load our certificate and key into an ssl context, which only accepts files.

    They are in memory and never on a disk.
    """
    memory = memfd_create("identity")
    try:
        os.write(memory, (identity.certificate + identity.key).encode())
        context.load_cert_chain(f"/proc/self/fd/{memory}")
    finally:
        os.close(memory)
