"""A task that refuses connections on its exposed port is reported, and the printed remedy repairs it."""

import shlex

import pytest

from integration.conftest import IMAGE
from testkit.assertions import mentions
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

CREATE = ("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period", "0s")
pytestmark = [pytest.mark.soak, pytest.mark.usefixtures("tidy")]


def entries(manager: Daemon, section: str = "Troubles") -> dict[str, dict]:
    """Return the entries about services. Other tests leave entries about volumes in the shared cluster."""
    found = manager.get("/shoal/status").get(section) or ()
    return {entry["Details"]["Service"]: entry for entry in found if "Service" in entry["Details"]}


def why(manager: Daemon, service: str) -> str:
    return str(manager.get(f"/shoal/services/{service}/why"))


def test_wrong_ports_are_reported_until_they_are_corrected(manager: Daemon) -> None:
    manager.shoal("network", "create", "--driver", "overlay", "--ipv6", "dual")
    for name, flags, address in (
        ("named", ("--web", "app.example.org=3000"), "80"),
        ("published", ("--publish", "8061:3000"), "80"),
        ("local", ("--publish", "8062:80"), "127.0.0.1:80"),
        ("v4", ("--publish", "8063:80", "--network", "dual"), "0.0.0.0:80"),
        ("right", ("--publish", "8064:80", "--network", "dual"), "80"),
    ):
        manager.shoal(*CREATE, "--name", name, *flags, IMAGE, "httpd", "-f", "-p", address)
    wait_until(lambda: entries(manager).keys() == {"named", "published", "local"}, what="three problems")
    wait_until(lambda: "v4" in entries(manager, "Notes"), what="a hint about IPv6")
    assert "right" not in entries(manager, "Notes")
    assert mentions(why(manager, "named"), 3000, "refused", 80)
    assert mentions(manager.shoal("service", "ps", "--no-trunc", "local"), "refused", "localhost")
    assert mentions(why(manager, "v4"), "IPv4", "--ipv6")

    problems = entries(manager)
    for name in ("named", "published"):
        manager.shoal(*shlex.split(problems[name]["Cure"]["Command"])[1:])
    wait_until(lambda: entries(manager).keys() == {"local"}, what="the remedies work")
    wait_until(
        lambda: not any(mentions(why(manager, name), 3000, "refused") for name in ("named", "published")),
        what="the nodes report that the new ports are open",
    )
    manager.remove_services()
    manager.shoal("network", "rm", "dual")
