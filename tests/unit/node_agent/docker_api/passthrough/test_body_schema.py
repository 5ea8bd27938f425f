"""A description of a container with a member of the wrong kind is its client's fault, with the place; members
that are not read pass.
"""

from collections.abc import Mapping
from typing import Any

import pytest

from node_agent.docker_api.passthrough.body_schema import validate_container_body
from shoal_common.api.errors import InvalidArgument


@pytest.mark.parametrize(
    ("body", "place"),
    [
        ({"HostConfig": "x"}, r"\$\.HostConfig"),
        ({"HostConfig": {"Binds": [5]}}, r"\$\.HostConfig\.Binds\[0\]"),
        ({"HostConfig": {"Binds": {"/a": "/b"}}}, r"\$\.HostConfig\.Binds"),
        ({"HostConfig": {"Mounts": ["/a:/b"]}}, r"\$\.HostConfig\.Mounts\[0\]"),
        ({"HostConfig": {"NetworkMode": ["web"]}}, r"\$\.HostConfig\.NetworkMode"),
        ({"NetworkingConfig": {"EndpointsConfig": ["web"]}}, r"\$\.NetworkingConfig\.EndpointsConfig"),
        ({"Container": "c", "EndpointConfig": {"IPAMConfig": "10.0.0.5"}}, r"\$\.EndpointConfig\.IPAMConfig"),
    ],
)
def test_a_member_of_the_wrong_kind_is_refused_with_its_place(body: Mapping[str, Any], place: str) -> None:
    with pytest.raises(InvalidArgument, match=f"Expected .* at `{place}"):
        validate_container_body(body)


def test_nulls_and_what_is_not_looked_at_pass() -> None:
    validate_container_body(
        {
            "Image": 5,
            "HostConfig": {"Binds": None, "Memory": "much"},
            "NetworkingConfig": {"EndpointsConfig": {"web": None}},
        }
    )
