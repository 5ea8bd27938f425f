"""Existing anonymous volumes are not forgotten when a project moves to the cluster, or starts to share them."""

from unittest.mock import Mock

import pytest

from shoal.deploy.manifest import Manifest
from shoal.deploy.planner.anonymous_volumes import format_volume_copy_hints, share_existing_volumes
from shoal.deploy.project.mount_sources import describe_data
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm, project


def test_data_that_only_a_container_of_compose_can_find_comes_along_by_one_command() -> None:
    name = "a1" * 32
    mounts = [
        {"Type": "volume", "Name": name, "Destination": "/var/lib/mysql"},
        {"Type": "volume", "Name": "shop_logs", "Destination": "/logs"},
    ]
    labels = {"com.docker.compose.service": "db"}
    (line,) = format_volume_copy_hints([{"Labels": labels, "Mounts": mounts, "Image": "mysql:8"}], "shop")
    assert "declares `volumes: [/var/lib/mysql]`" in line
    assert f"-v {name}:/from -v shop_db_var-lib-mysql:/to mysql:8 -a /from/. /to" in line


@pytest.mark.parametrize(
    ("others", "mounted", "expected"),
    [
        ("backup: {image: a, volumes_from: [db]}", "shop_db_data", "shop_db.1_data"),
        ("", "shop_db_data", "shop_db_data"),
        ("", "shop_db.1_data", "shop_db.1_data"),
    ],
)
def test_volumes_from_leads_to_the_volume_that_the_replica_already_has(others, mounted, expected):
    text = f"services: {{db: {{image: a, volumes: [/data]}}, {others}}}"
    manifest = Manifest(stack="shop", objects=on_swarm(text).requests, data=describe_data(project(text), ""))
    owner = {"Project": "shop", "ServiceName": "shop_db", "Target": "/data"}
    volumes = [{"Name": f"shop_db.{slot}_data", "Owner": {**owner, "Slot": slot}} for slot in (1, 2)]
    deployed = {"shop_db": {"Spec": {"TaskTemplate": {"ContainerSpec": {"Mounts": [{"Source": mounted}]}}}}}
    result = share_existing_volumes(Mock(list=lambda _: volumes), manifest, deployed)
    assert [source.name for source in result.data.sources] == [expected]
    for request in result.objects.services:
        assert request.body["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] == expected
