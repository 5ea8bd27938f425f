"""A stack's services are removed after their dependents have stopped."""

import pytest

from shoal.deploy.removal import remove_stack

DEPENDENCIES = {"db": [], "app": ["db", "outside"], "web": ["app"]}


class Swarm:
    """The task of a removed service exits after it has been polled once."""

    wait_limit = None

    def __init__(self):
        self.client, self.events = self, []

    def report_progress(self, _):
        pass

    def delete(self, path):
        if path.startswith("/services/"):
            self.events.append(f"rm {path.removeprefix('/services/')}")

    def list(self, path, _=None):
        if path == "/services":
            return [
                {
                    "ID": name,
                    "Spec": {"Name": name},
                    "Shoal": {"DependsOn": [{"Service": other} for other in others]},
                }
                for name, others in DEPENDENCIES.items()
            ]
        running = [name for name in DEPENDENCIES if path == "/tasks" and f"exit {name}" not in self.events]
        self.events += [f"exit {name}" for name in running if f"rm {name}" in self.events]
        return [{"ServiceID": name, "Status": {"State": "running"}} for name in running]


@pytest.mark.parametrize(
    ("in_order", "events"),
    [(True, ["rm web", "exit web", "rm app", "exit app", "rm db"]), (False, ["rm app", "rm db", "rm web"])],
)
def test_dependents_stop_first_unless_detached(in_order, events):
    swarm = Swarm()
    assert remove_stack(swarm, "shop", in_order=in_order)
    assert swarm.events == events
