"""`up` prints the problems of the nodes that the project uses, and of no others."""

from types import SimpleNamespace

from shoal.cli.services.convergence import warn_about_problems


def test_only_the_nodes_of_the_latest_tasks_are_reported():
    problems = [
        {"Kind": "node", "IDs": [name], "Title": name, "Reason": "x"} for name in ("old", "new", "idle")
    ]
    responses = {
        "/shoal/status": {"Troubles": problems},
        "/tasks": [{"ServiceID": "s", "Slot": 1, "NodeID": name} for name in ("old", "new")],
    }
    warnings, client = [], SimpleNamespace(get=lambda path, _: responses[path])
    session = SimpleNamespace(client=client, warn=warnings.append, is_interactive=False)
    warn_about_problems(session, ["s"], stack="blog")
    assert warnings == ["! new: x"]
