"""Mutual TLS settings for gRPC (TLS 1.3 only), and client certificate loading for `ssl` contexts.

grpcio cannot set a minimum TLS version or make client certificates optional. TLS 1.2 is disabled by allowing
only an RSA cipher suite, which never works with ECDSA node keys. The server also rejects connections that do
not report TLSv1.3.
"""

import os
import resource
import ssl

import grpc

from shoal_common.kernel.syscalls import memfd_create
from shoal_common.rpc.identity import Identity

MAX_MESSAGE = 4 * 1024 * 1024
"""Maximum message size in bytes. Larger payloads are split across messages."""

_COMMON_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    # Allow unlimited pings on idle connections.
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
]
_HANDSHAKE_TIMEOUT_MS = 10_000
"""gRPC's default is two minutes."""
_PING_INTERVAL_MS, _PING_TIMEOUT_MS = 1_000, 2_000
"""Client keepalive. A node must detect a dead manager and fail over before the next manager marks it down."""
_KEEPALIVE_OPTIONS = [
    ("grpc.keepalive_time_ms", _PING_INTERVAL_MS),
    ("grpc.keepalive_timeout_ms", _PING_TIMEOUT_MS),
]


def server_options() -> list[tuple[str, int]]:
    fd_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return [
        ("grpc.server_handshake_timeout_ms", _HANDSHAKE_TIMEOUT_MS),
        ("grpc.max_allowed_incoming_connections", fd_limit * 3 // 4),  # reserve a quarter for other uses
        *_COMMON_OPTIONS,
        # With SO_REUSEPORT, a second daemon could bind the same port and steal connections.
        ("grpc.so_reuseport", 0),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", 5_000),
        ("grpc.http2.min_ping_interval_without_data_ms", _PING_INTERVAL_MS // 2),
        # Clients ping every second, which gRPC would otherwise treat as abuse.
        ("grpc.http2.max_ping_strikes", 0),
    ]


def channel_options(address: str, expected_name: str) -> list[tuple[str, int | str]]:
    """Return the gRPC channel options.

    `expected_name` must match the server's certificate: `swarm-manager` or a node ID.
    """
    # Skip keepalive on a Unix socket: the manager is in this process, and each ping wakes a dozen threads.
    keepalive_options = () if address.startswith("unix:") else _KEEPALIVE_OPTIONS
    return [
        *_COMMON_OPTIONS,
        *keepalive_options,
        # Certificates contain a role and a node ID, but no address.
        ("grpc.ssl_target_name_override", expected_name),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.initial_reconnect_backoff_ms", 100),
        # Acts as the TCP and TLS connect timeout. Allows for slow links and reconnect storms.
        ("grpc.min_reconnect_backoff_ms", 5_000),
        ("grpc.max_reconnect_backoff_ms", 1_000),
        # A failed call may have taken effect, so only the caller can decide to retry.
        ("grpc.enable_retries", 0),
        # A proxy may be configured for image pulls, but nodes connect to each other directly.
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
    """Load the node's certificate and key into an SSL context.

    `ssl` only accepts file paths, so a memfd is used to keep the key off the disk.
    """
    fd = memfd_create("identity")
    try:
        os.write(fd, (identity.certificate + identity.key).encode())
        context.load_cert_chain(f"/proc/self/fd/{fd}")
    finally:
        os.close(fd)
