"""Clients know which volumes the replicas of a stateful service use."""

from types import SimpleNamespace

import pytest

from shoal.cli.cmdutil.replica_volumes import with_first_replica_hint
from shoal.client.errors import CliError
from shoal.deploy.project.removal import find_replica_volumes
from testkit.assertions import mentions

RECORDS = [
    {"Name": "data", "Claim": {"ServiceName": "db", "Slot": 1}},
    {"Name": "data.2", "Claim": {"ServiceName": "db", "Slot": 2}},
    {"Name": "data.3"},
    {"Name": "logs"},
]


@pytest.mark.parametrize(("name", "has_hint"), [("data.1", True), ("logs.1", False), ("data.4", False)])
def test_error_about_the_first_replica_names_its_volume(name, has_hint):
    @with_first_replica_hint
    def command(*_):
        raise CliError("no such volume")

    with pytest.raises(CliError) as caught:
        command(SimpleNamespace(client=SimpleNamespace(list=lambda _: RECORDS)), SimpleNamespace(args=[name]))
    assert caught.value.message.startswith("no such volume")
    assert bool(mentions(caught.value.message, "db", "named data")) is has_hint


def test_unrelated_volume_with_a_numbered_name_is_not_removed_with_the_project():
    assert find_replica_volumes({"data", "logs"}, RECORDS) == {"data", "data.2"}
