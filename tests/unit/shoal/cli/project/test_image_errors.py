"""A mistyped image is told apart from a registry that does not answer."""

from types import SimpleNamespace
from typing import Any

import pytest

from shoal.client.errors import ApiError
from shoal.deploy.planner.images import diagnose_missing_image
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


@pytest.mark.parametrize(
    "status",
    [
        404,
        403,
        500,
        400,
    ],
)
def test_the_registry_s_answer_is_the_reason(status: int) -> None:
    def get(path: str, **_: object) -> None:
        assert path == "/distribution/ngnix/json"
        raise ApiError(status, "no route")

    api: Any = SimpleNamespace(get=get)
    request: Any = SimpleNamespace(stack_name="web", image="ngnix")
    GOLDEN.check(f"up: registry responds with {status}", diagnose_missing_image(api, request, None).problem)
