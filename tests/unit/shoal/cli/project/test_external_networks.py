"""A network from `docker network create proxy` is replaced by one of all nodes, unless containers use it."""

from __future__ import annotations

import io
from typing import Any

import pytest

from shoal.cli.project.external_networks import ensure_external_networks
from shoal.client.errors import ApiError, CliError
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


class Node:
    """A session with a node that has these networks, by name with their scope."""

    assume_yes = False

    def close(self) -> None:
        """There is no connection."""

    def __init__(
        self, networks: dict[str, str], users: tuple[str, ...] = (), *, on_terminal: bool = False
    ) -> None:
        self.client, self.is_terminal = self, on_terminal
        self.networks, self.users = networks, users
        self.out, self.stdin = io.StringIO(), io.BytesIO(b"yes\n")

    def get(self, path: str, _: object = None) -> Any:
        if path == "/containers/json":
            return [{"Names": [f"/{name}"]} for name in self.users]
        name = path.rpartition("/")[2]
        if name not in self.networks:
            raise ApiError(404, "no such network")
        return {"Id": name, "Scope": self.networks[name]}

    def delete(self, path: str) -> None:
        del self.networks[path.rpartition("/")[2]]

    def post(self, _: str, body: dict[str, Any]) -> None:
        assert body["Attachable"]
        self.networks[body["Name"]] = "swarm"

    def print_line(self, line: str) -> None: ...


def provide(node: Node, *, is_sure: bool = False) -> dict[str, str]:
    session: Any = node
    ensure_external_networks(session, ["proxy"], assume_yes=is_sure)
    return node.networks


@pytest.mark.parametrize("networks", [{}, {"proxy": "local"}, {"proxy": "swarm"}])
def test_the_project_gets_a_network_of_all_nodes(networks: dict[str, str]) -> None:
    assert provide(Node({**networks}), is_sure=True) == {"proxy": "swarm"}
    assert provide(Node({**networks}, on_terminal=True)) == {"proxy": "swarm"}


def test_without_an_answer_nothing_changes() -> None:
    missing, bridge = Node({}), Node({"proxy": "local"})
    with GOLDEN.raises(CliError, "external network: missing"):
        provide(missing)
    with GOLDEN.raises(CliError, "external network: local and unused"):
        provide(bridge)
    assert (missing.networks, bridge.networks) == ({}, {"proxy": "local"})


def test_a_bridge_that_containers_use_stays() -> None:
    node = Node({"proxy": "local"}, ("traefik",))
    with GOLDEN.raises(CliError, "external network: local and in use"):
        provide(node, is_sure=True)
    assert node.networks == {"proxy": "local"}
