"""Formats control plane errors like Docker, whose daemon relays the manager's gRPC error text.

Scripts and test suites match on the full message. Errors that the daemon raises itself, such as for unknown
names and invalid bodies, have no gRPC prefix.
"""

from shoal_common.api.errors import (
    Conflict,
    FailedPrecondition,
    Forbidden,
    InvalidArgument,
    NotFound,
    NotSupported,
    ShoalError,
    error_from_wire,
    wire_class_name,
)

_GRPC_PREFIX = "rpc error: code = "
_GRPC_CODES: tuple[tuple[type[ShoalError], str], ...] = (
    (FailedPrecondition, "FailedPrecondition"),
    (InvalidArgument, "InvalidArgument"),
    (NotFound, "NotFound"),
    (Conflict, "AlreadyExists"),
    (Forbidden, "PermissionDenied"),
    (NotSupported, "Unimplemented"),
)


def with_grpc_prefix(error: ShoalError) -> ShoalError:
    """Prefix the error's message with its gRPC status code (grpc/codes).

    Errors that already have the prefix, or have no gRPC equivalent, are returned unchanged.
    """
    message = str(error)
    if message.startswith(_GRPC_PREFIX):
        return error
    for error_type, code in _GRPC_CODES:
        if isinstance(error, error_type):
            return error_from_wire(
                wire_class_name(error), f"{_GRPC_PREFIX}{code} desc = {message}", error.code, error.details
            )
    return error
