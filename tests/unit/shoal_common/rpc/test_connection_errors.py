"""What an operator reads of a connection that failed."""

import grpc
import pytest
from grpc.aio import AioRpcError, Metadata

from shoal_common.api.errors import NotSupported
from shoal_common.rpc.client import RpcError, translate_grpc_error, unreachable_reason
from testkit.assertions import assert_code


@pytest.mark.parametrize(
    ("details", "reason"),
    [
        ("Internal error from Core", "connection_closed"),
        ("Stream removed (Socket closed)", "connection_closed"),
        (
            "last error: UNKNOWN: ipv4:10.0.0.1:2377: Failed to connect to remote host: Connection refused",
            "connection_refused",
        ),
        ("what nobody has seen yet", "unknown"),
    ],
)
def test_grpcs_words_for_a_broken_connection_are_put_plainly(details: str, reason: str) -> None:
    error = translate_grpc_error(
        AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), details=details), "m1:2377"
    )
    assert unreachable_reason(error) == reason
    assert (details in str(error)) == (reason == "unknown"), "only unknown faults are quoted"


def test_a_request_that_an_older_manager_does_not_know_is_not_taken_for_silence() -> None:
    """After silence, callers ask again, and finally tell the user that there is no leader."""
    refused = translate_grpc_error(
        AioRpcError(grpc.StatusCode.UNIMPLEMENTED, Metadata(), Metadata(), details="Method not found!"),
        "m1:2377",
    )
    assert isinstance(refused, NotSupported)
    assert_code(refused, "node_too_old", node="m1:2377")
    assert isinstance(
        translate_grpc_error(
            AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), details="GOAWAY"), "m1:2377"
        ),
        RpcError,
    )
