"""What of the daemon's API the page reaches, and what it never sees."""

import json

import pytest

from shoal.console.api_allowlist import (
    is_allowed_read,
    is_allowed_write,
    parse_distribution_image,
    redact_secrets,
)


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "/containers/json"),
        ("POST", "/containers/create"),
        ("POST", "/services"),
        ("GET", "/swarm/unlockkey"),
        ("POST", "/swarm/leave"),
        ("PUT", "/services/a/update"),
        ("GET", "/services/../containers/json"),
        ("GET", "/v1.51/services"),
        ("DELETE", "/containers/a"),
        ("GET", "//services"),
        ("GET", "/shoal/snapshot"),
        ("POST", "/shoal/stacks/shop/deployments"),
        ("GET", "/distribution/../containers/a/json"),
        ("GET", "/distribution/a/../../containers/json"),
        ("GET", "/distribution/%2e%2e/containers/json"),
        ("GET", "/distribution/json"),
        ("GET", "/services/a\n"),
        ("GET", "/services/a b"),
        ("GET", "/services/a?b"),
        ("GET", "/%73ervices"),
        ("GET", "http://127.0.0.1/services"),
    ],
)
def test_what_the_page_does_not_need_it_does_not_get(method: str, path: str) -> None:
    assert not is_allowed_read(method, path)
    assert not is_allowed_write(method, path)


def test_looking_and_changing_are_told_apart() -> None:
    assert is_allowed_read("GET", "/services/web")
    assert not is_allowed_write("GET", "/services/web")
    assert is_allowed_write("POST", "/services/web/update")
    assert is_allowed_write("DELETE", "/nodes/a")
    assert is_allowed_write("POST", "/shoal/nodes/a/images/prune")
    assert is_allowed_write("DELETE", "/shoal/volumes/data/move")
    assert is_allowed_write("POST", "/shoal/notify-test")
    assert is_allowed_read("GET", "/shoal/stacks/shop/deployments/2/diff")
    assert is_allowed_write("POST", "/shoal/stacks/shop/rollback")
    assert not is_allowed_read("POST", "/services/web/update")


def test_only_who_may_change_something_asks_a_registry() -> None:
    path = "/distribution/reg.example:5000/shop/pay:2.4@sha256:0/json"
    assert is_allowed_write("GET", path)
    assert not is_allowed_read("GET", path)
    assert parse_distribution_image(path) == "reg.example:5000/shop/pay:2.4@sha256:0"
    assert parse_distribution_image("/services/a") == ""


def test_configs_come_without_what_they_hold() -> None:
    config = {"ID": "a", "Spec": {"Name": "n", "Data": "c2VjcmV0"}}
    assert json.loads(redact_secrets("/configs", [config], read_only=False)) == [
        {"ID": "a", "Spec": {"Name": "n"}}
    ]


def test_who_only_looks_gets_no_tokens_to_join_with() -> None:
    swarm = {"ID": "a", "JoinTokens": {"Worker": "SWMTKN"}, "Spec": {"Name": "default"}}
    assert "JoinTokens" not in json.loads(redact_secrets("/swarm", dict(swarm), read_only=True))
    assert json.loads(redact_secrets("/swarm", dict(swarm), read_only=False)) == swarm
