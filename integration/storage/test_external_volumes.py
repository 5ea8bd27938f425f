"""A volume with options protects the service that the same script creates next."""

import pytest

from testkit.api_client import send_request
from testkit.cluster_rig import Cluster
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


def test_no_node_creates_a_plain_volume_right_after_its_definition(archive, tmp_path_factory):
    directory = tmp_path_factory.mktemp("external")
    options = {"type": "none", "o": "bind", "device": str(tmp_path_factory.mktemp("disk"))}
    with Cluster("external", directory, network="10.97.172") as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive)
        worker = cluster.daemons["w1"]
        for number, (owner, other) in enumerate([(manager, worker), (worker, manager)] * 3):
            name = f"uploads{number}"
            container = {
                "Image": "shoal-lab",
                "Command": ["sleep", "1000"],
                "Mounts": [{"Type": "volume", "Source": name, "Target": "/data"}],
            }
            service = {"Name": name, "Mode": {"Global": {}}, "TaskTemplate": {"ContainerSpec": container}}
            volume = {"Name": name, "DriverOpts": options}
            assert send_request(owner, "POST", "/volumes/create", volume).status == 201
            assert send_request(manager, "POST", "/services/create", service).status == 201
            wait_until(lambda name=name: manager.tasks(name), what="a task runs")
            assert "docker volume create" in manager.shoal("service", "why", name)
            assert name not in other.engine("volume", "ls")
