"""The plan of an upgrade lists the data that becomes pinned, and nothing that was pinned before."""

from types import SimpleNamespace

from shoal.cli.commands.cluster.upgrade_pins import describe_new_pins
from tests.unit.stack_specs.stack_files import planned

STACK = """
services:
  grafana: {image: grafana, volumes: ["a:/a", "known:/b", "sticky:/c", "nfs:/d", "b:/e:ro", "/srv/files:/f"]}
  web: {image: nginx, volumes: ["b:/a"], deploy: {replicas: 2}}
  proxy: {image: traefik, volumes: ["b:/a"]}
  job: {image: grafana, volumes: ["b:/a"], deploy: {mode: replicated-job}}
  db: {image: postgres, volumes: ["/srv/db:/var/lib/postgresql/data"], deploy: {replicas: 2}}
  mysql: {image: mysql}
  kept: {image: mysql}
volumes:
  {a: , b: , known: , sticky: {labels: {io.shoal.sticky: "true"}}, nfs: {driver: local, driver_opts: {type: nfs}}}
"""


def test_only_new_pins_are_listed():
    documents = {
        "/services": [{"ID": request.name, "Spec": request.body} for request in planned(STACK).services],
        "/nodes": [{"ID": name, "Description": {"Hostname": name}} for name in ("w1", "w2")],
        "/tasks": [{"ServiceID": "shop_db", "NodeID": name} for name in ("w2", "w1", "")],
        "/shoal/volumes": [
            {"Name": "shop_known", "Home": {"ID": "w1"}},
            {"Name": "shop_kept.1_data", "Home": {"ID": "w1"}, "Owner": {"ServiceName": "shop_kept"}},
            {"Name": "shop_a", "Home": None},
        ],
    }
    client = SimpleNamespace(list=lambda path, *_: documents[path], get=lambda _: {"Spec": {}})
    assert [*describe_new_pins(client)][1:-1] == [
        "  shop_db on w1 and w2: host path /srv/db, unless it is on a shared filesystem",
        "  shop_grafana: volume shop_a",
        "  shop_mysql: the volumes of its image",
    ]
