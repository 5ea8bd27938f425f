"""`up` and `logs -f` stay with the services that are left, and end with the last one."""

from typing import Any
from unittest.mock import MagicMock

import pytest

from shoal.cli.project import follow_logs
from shoal.cli.project.follow_logs import ExitCondition, ExitPolicy, follow_until_exit
from shoal.cli.project.logs import LogOptions
from shoal.client.errors import ApiError
from shoal.deploy.deployed import DeployedProject, ProjectTarget

SHOP = DeployedProject("shop", {name: {"ID": name, "Spec": {}} for name in ("db", "web")})


@pytest.mark.parametrize("until", [ExitCondition.ALL_EXITED, ExitCondition.REMOVED])
def test_services_that_somebody_removes_are_no_failure(
    monkeypatch: pytest.MonkeyPatch, until: ExitCondition
) -> None:
    left = iter(["web", "", ""])
    asked = []

    def tasks(_session: Any, _project: Any, parts: list[ProjectTarget]) -> None:
        asked.append([part.service for part in parts])
        raise ApiError(404, "service db not found")

    monkeypatch.setattr(follow_logs, "fetch_project_tasks", tasks)
    monkeypatch.setattr(follow_logs, "list_project_services", lambda *_: [{"ID": next(left)}])
    monkeypatch.setattr(follow_logs, "show_logs", lambda *_: None)
    follow_until_exit(MagicMock(), SHOP, SHOP.resolve_targets(()), LogOptions(), ExitPolicy(until))
    assert asked == [["db", "web"], ["web"]]


def test_what_else_is_not_found_ends_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same question would get the same answer, again and again."""

    def tasks(*_: Any) -> None:
        raise ApiError(404, "node w1 not found")

    monkeypatch.setattr(follow_logs, "fetch_project_tasks", tasks)
    monkeypatch.setattr(follow_logs, "list_project_services", lambda *_: [*SHOP.services.values()])
    monkeypatch.setattr(follow_logs, "show_logs", lambda *_: None)
    with pytest.raises(ApiError, match="w1"):
        follow_until_exit(
            MagicMock(), SHOP, [ProjectTarget("db"), ProjectTarget("web")], LogOptions(), ExitPolicy()
        )
