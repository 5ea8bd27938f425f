"""Any client can ask for the options of `docker run` by labels that are called as run's flags are."""

import pytest

from node_agent.docker_api.resources.extensions import resolve_extensions
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import DeviceRate, DeviceWeight, RunOptions
from testkit.assertions import GoldenTable
from tests.unit.node_agent.docker_api.resources.test_extensions import labelled

GOLDEN = GoldenTable("run_option_labels")


@pytest.mark.parametrize(
    ("labels", "options"),
    [
        ({"privileged": "true", "shm_size": "64m"}, RunOptions(privileged=True, shm_size=64 << 20)),
        (
            {"pid": "host", "cgroup_parent": "/x", "cpu_shares": "512"},
            RunOptions(pid="host", cgroup_parent="/x", cpu_shares=512),
        ),
        ({"memory_swap": "-1", "memory_swappiness": "0"}, RunOptions(memory_swap=-1, memory_swappiness=0)),
        ({"memory_swap": "1g"}, RunOptions(memory_swap=1 << 30)),
        (
            {"security_opt": 'label=disable, "seccomp={""a"":[1,2]}"'},
            RunOptions(security_opt=("label=disable", 'seccomp={"a":[1,2]}')),
        ),
        (
            {"security_opt": "label=disable\napparmor=unconfined\n"},
            RunOptions(security_opt=("label=disable", "apparmor=unconfined")),
        ),
        ({"storage_opt": "size=10G"}, RunOptions(storage_opt={"size": "10G"})),
        (
            {"device_read_bps": "/dev/sda:1k,/dev/sdb:2"},
            RunOptions(
                device_read_bps=(DeviceRate(path="/dev/sda", rate=1024), DeviceRate(path="/dev/sdb", rate=2))
            ),
        ),
        (
            {"blkio_weight_device": "/dev/sda:200"},
            RunOptions(blkio_weight_device=(DeviceWeight(path="/dev/sda", weight=200),)),
        ),
    ],
)
def test_labels_ask_for_options(labels: dict[str, str], options: RunOptions) -> None:
    assert resolve_extensions(None, labelled(**labels)) == Extensions(run=options)


@pytest.mark.parametrize(
    "labels",
    [
        {"privileged": "yes"},
        {"shm_size": "big"},
        {"cpu_shares": "many"},
        {"cpu_shares": "9" * 25},
        {"security_opt": "x" * 200_000},
        {"privilegd": "true"},
    ],
)
def test_a_label_that_cannot_be_read_is_named(labels: dict[str, str]) -> None:
    with GOLDEN.raises(InvalidArgument, repr(labels)):
        resolve_extensions(None, labelled(**labels))
