"""Error codes of API errors, including those inferred for Docker and older daemons."""

import pytest

from shoal.client.errors import ApiError


@pytest.mark.parametrize(
    ("message", "code", "details"),
    [
        ("update out of sequence", "out_of_sequence", {}),
        ("page not found", "unknown_route", {}),
        ("No such container: web", "not_found", {"kind": "container"}),
        ("No such image: nginx:latest", "not_found", {"kind": "image"}),
        ("network x is in use by task y", "in_use", {"user_kind": "task"}),
        ("network x is in use by service y", "", {}),
    ],
)
def test_code_is_inferred_from_a_legacy_message(message, code, details):
    error = ApiError(400, message)
    assert (error.error_code, error.details) == (code, details)


def test_code_is_inferred_for_an_error_with_a_generic_code():
    error = ApiError(400, "network x is in use by task y", "failed_precondition")
    assert error.has_code("in_use", user_kind="task")


def test_code_and_details_take_precedence_over_the_message():
    error = ApiError(404, "No such container: no such image", "not_found", {"kind": "volume"})
    assert error.has_code("not_found", kind="volume")
    assert not error.has_code("not_found", kind="container")
    assert not error.has_code("in_use")
