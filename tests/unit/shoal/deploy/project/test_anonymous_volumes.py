"""Anonymous volumes of `docker compose` are not forgotten when a project moves to the cluster."""

from __future__ import annotations

from shoal.deploy.planner.anonymous_volumes import format_volume_copy_hints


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
