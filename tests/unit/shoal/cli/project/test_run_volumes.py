"""`run --volume` never silently mounts an empty volume in place of one with data."""

from unittest.mock import MagicMock

import pytest

from shoal.cli.project import run_overrides
from shoal.client.errors import CliError


@pytest.fixture(autouse=True)
def volumes(monkeypatch):
    replies = [("m1", {"Volumes": [{"Name": "shop_data"}]})]
    monkeypatch.setattr(run_overrides, "query_all_nodes", lambda *_: replies)


@pytest.mark.parametrize(("name", "warns"), [("data", True), ("shop_data", False), ("cache", False)])
def test_key_of_another_services_volume_gets_a_warning(name, warns):
    run_overrides._declare_volume(session := MagicMock(is_partial=False), "shop", {}, name)
    assert session.warn.called == warns


def test_volume_is_not_created_while_a_node_is_unreachable():
    with pytest.raises(CliError):
        run_overrides._declare_volume(session := MagicMock(is_partial=True), "shop", {}, "cache")
    session.client.post.assert_not_called()
