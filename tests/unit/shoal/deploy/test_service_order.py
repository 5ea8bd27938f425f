"""The order in which `start` and `restart` send their requests."""

from shoal.deploy.deployed import DeployedProject
from shoal.deploy.service_order import plan_start_order


def service(*dependencies, has_mount=False):
    container = {"Mounts": [{"Target": "/data"}]} if has_mount else {}
    return {
        "Spec": {"TaskTemplate": {"ContainerSpec": container}},
        "Shoal": {"DependsOn": [{"Service": f"shop_{name}"} for name in dependencies]},
    }


PROJECT = DeployedProject(
    "shop",
    {"cache": service(), "db": service(), "api": service("db"), "app": service("api", has_mount=True)},
)


def test_pinned_service_follows_only_its_dependencies():
    assert plan_start_order(PROJECT, PROJECT.services) == ["db", "api", "app", "cache"]


def test_order_holds_across_a_service_that_is_not_started():
    assert plan_start_order(PROJECT, ["app", "db"]) == ["db", "app"]
