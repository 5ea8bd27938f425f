"""Environment variables for gRPC's C core.

gRPC reads them once at import time, so this module must not import it.
"""

import os


def configure_grpc_environment(*, verbosity: str = "NONE", trace: str = "") -> None:
    """Set gRPC's environment variables. Must be called before importing grpc.

    The C core logs directly to stderr, so it is silenced by default. Set `verbosity` if stderr is captured.
    """
    # Force TLS 1.3: the only TLS 1.2 suite requires RSA, and node keys are ECDSA.
    os.environ["GRPC_SSL_CIPHER_SUITES"] = "ECDHE-RSA-AES256-GCM-SHA384"
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    os.environ["GRPC_VERBOSITY"] = verbosity
    os.environ["GRPC_TRACE"] = trace
    # gRPC honors this variable even if `grpc.enable_http_proxy` is 0.
    os.environ.pop("GRPC_ADDRESS_HTTP_PROXY", None)
