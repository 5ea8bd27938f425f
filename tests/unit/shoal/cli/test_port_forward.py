"""`port-forward` parses ports and targets, and reports a busy local port."""

import pytest

from shoal.cli.commands.containers.port_forward import listen, parse_ports, resolve_port_target
from shoal.client.errors import ApiError, CliError, UsageError
from stack_specs.names import NAMESPACE_LABEL


class Api:
    def get(self, path, query=None):
        if path == "/tasks/t9":
            return {"ID": "t9", "ServiceID": "s1"}
        name = path.removeprefix("/services/")
        if name not in ("db", "db-7", "shop_web"):
            raise ApiError(404, "not found")
        return {"Spec": {"Name": name}}

    def list(self, path, filters):
        return [{"Spec": {"Name": "shop_web", "Labels": {NAMESPACE_LABEL: "shop"}}}]


def test_ports_are_parsed():
    assert [*map(parse_ports, ("80", "8080:80", ":80", "0:80/tcp"))] == [
        (80, 80),
        (8080, 80),
        (0, 80),
        (0, 80),
    ]


@pytest.mark.parametrize(
    "text", ["", "0", "80:", "65536", "65536:80", "53/udp", "0.0.0.0:80:80", "http", "٨٠"]
)
def test_invalid_ports_are_rejected(text):
    with pytest.raises(UsageError):
        parse_ports(text)


@pytest.mark.parametrize(
    ("name", "service", "selection"),
    [
        ("db", "db", {}),
        ("db.2", "db", {"slot": "2"}),
        ("db-2", "db", {"slot": "2"}),
        ("db-7", "db-7", {}),
        ("db-primary", "db", {"role": "primary"}),
        ("db-replicas", "db", {"role": "replica"}),
        ("db.1.t9", "s1", {"task": "t9"}),
        ("shop-web-3", "shop_web", {"slot": "3"}),
    ],
)
def test_targets_are_resolved(name, service, selection):
    assert resolve_port_target(Api(), name)[1:] == (service, selection)


@pytest.mark.parametrize(("name", "hint"), [("web", "project -p shop"), ("cache-2", "service ls")])
def test_an_unknown_target_has_a_hint(name, hint):
    with pytest.raises(CliError, match=hint):
        resolve_port_target(Api(), name)


def test_the_listener_is_private_and_a_busy_port_is_reported():
    with listen(0, 80) as listener:
        address, port = listener.getsockname()
        assert address == "127.0.0.1"
        with pytest.raises(CliError, match=f"{port}: the port is in use"):
            listen(port, 80)
