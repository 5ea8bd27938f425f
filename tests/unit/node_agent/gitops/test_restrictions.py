"""The upgrade exempts a sync that depends on the manager's own registry login."""

from types import SimpleNamespace

import pytest

from node_agent.gitops.restrictions import Restrictions, write_team_config
from shoal.client.connection.docker_config import read_config
from testkit.registry import REGISTRY, log_in

IMAGE = f"{REGISTRY}/private/base:1"


@pytest.fixture(autouse=True)
def manager_login(tmp_path, monkeypatch):
    monkeypatch.setenv("DOCKER_CONFIG", str(log_in(tmp_path / "root")))


@pytest.mark.parametrize(
    ("anonymous", "team", "manager", "has_team_login", "is_needed"),
    [
        (False, False, True, False, True),
        (False, False, True, True, True),
        (False, True, True, True, False),
        (True, True, True, False, False),
        (False, False, False, False, False),
        (None, None, None, True, False),
        (None, None, None, False, True),
    ],
)
async def test_manager_login_is_needed_only_if_no_other_works(
    anonymous, team, manager, has_team_login, is_needed
):
    async def fetch_access(_, login):
        return {"": anonymous, "team": team}.get(login, manager)

    restrictions = Restrictions(SimpleNamespace(fetch_access=fetch_access), None, "shop", ())
    logins = {REGISTRY: "team"} if has_team_login else {}
    assert bool(await restrictions.explain_manager_login([IMAGE], logins)) is is_needed


def test_teams_configuration_has_the_plugins_but_no_login(tmp_path):
    config = read_config(write_team_config(tmp_path / "team"))
    assert config == {"cliPluginsExtraDirs": [str(tmp_path / "root/cli-plugins")], "proxies": {}}
