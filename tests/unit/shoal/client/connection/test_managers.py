"""An SSH context lists only addresses that work outside the WireGuard mesh."""

import json

import pytest

from shoal.client.connection.endpoint import parse_endpoint
from shoal.client.connection.managers import parse_remote_managers, read_managers, record_managers

OWN, MESH = "ssh://root@203.0.113.1", "ssh://root@10.75.64.2"


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"ExternalAddr": "203.0.113.2"}, [OWN, "ssh://root@203.0.113.2"]),
        ({"ExternalAddr": ""}, [OWN]),
        pytest.param({}, [OWN], id="older daemon"),
    ],
)
def test_stored_mesh_addresses_are_replaced(fields, expected, tmp_path):
    file, stored = tmp_path / "managers.json", {"m1": OWN, "m2": MESH}
    file.write_text(json.dumps({"managers": stored, "logins": stored}))
    swarm = {
        "Cluster": {"Spec": {"Labels": {"io.shoal.wireguard": "true"}}},
        "RemoteManagers": [
            {"NodeID": "m1", "Addr": "10.75.64.1:2377"},
            {"NodeID": "m2", "Addr": "10.75.64.2:2377", **fields},
        ],
    }
    record_managers(parse_endpoint(OWN)._replace(managers_file=str(file)), swarm, {}, {"m1": OWN})
    assert list(read_managers(str(file), OWN).managers.values()) == expected
    assert "10.75." not in file.read_text()


def test_private_address_behind_nat_is_not_a_mesh_address():
    swarm = {"RemoteManagers": [{"NodeID": "m2", "Addr": "10.0.0.2:2377", "ExternalAddr": "203.0.113.2"}]}
    assert parse_remote_managers(swarm) == ({"m2": "203.0.113.2"}, set())
