"""Devices by their CDI names bring what their vendor's files say."""

from pathlib import Path

import pytest

from shoal_common.api.services.extensions import DeviceRequest
from shoal_common.api.specs import ContainerSpec
from worker.engines.containerd.bundle.context import BundleContext
from worker.engines.containerd.bundle.devices import load_cdi_edits
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.engines.containerd.bundle.spec import build_runtime_spec
from worker.interfaces import ContainerPlan, EngineError

INSTALLED = """
cdiVersion: 0.6.0
kind: vendor.example/card
containerEdits:
  env: [CARDS=1]
  hooks: [{hookName: createContainer, path: /bin/hook, args: [hook, go]}]
  mounts: [{hostPath: /lib/card.so, containerPath: /lib/card.so, options: [ro, bind]}]
devices:
  - name: "0"
    containerEdits: {deviceNodes: [{path: /dev/card0, hostPath: /dev/null}], additionalGids: [44]}
  - name: gone
    containerEdits: {deviceNodes: [{path: /dev/no-such-card}]}
"""
GENERATED = (
    '{"cdiVersion": "0.6.0", "kind": "vendor.example/card", "devices": [{"name": "1", "containerEdits": '
    '{"env": ["ONE=1"]}}]}'
)


def plan(*names: str) -> ContainerPlan:
    requests = (DeviceRequest(driver="cdi", device_ids=names),)
    return ContainerPlan(
        name="x", labels={}, spec=ContainerSpec(image="x", args=("x",)), device_requests=requests
    )


@pytest.fixture
def folders(tmp_path: Path) -> tuple[Path, ...]:
    (tmp_path / "card.yaml").write_text(INSTALLED)
    (tmp_path / "more.json").write_text(GENERATED)
    (tmp_path / "broken.json").write_text("{")
    return (tmp_path / "none", tmp_path)


def test_a_container_gets_what_the_device_and_its_kind_need(folders: tuple[Path, ...]) -> None:
    asked = plan("vendor.example/card=0", "vendor.example/card=1", "vendor.example/card=0")
    made = build_runtime_spec(
        asked, ImageConfig(), BundleContext(id="x", state_dir="/c", edits=load_cdi_edits(asked, folders))
    )
    assert made["process"]["env"][-2:] == ["CARDS=1", "ONE=1"]
    assert made["process"]["user"]["additionalGids"] == [0, 44]
    assert made["linux"]["devices"] == [
        {"path": "/dev/card0", "type": "c", "major": 1, "minor": 3, "uid": 0, "gid": 0}
    ]
    assert made["linux"]["resources"]["devices"][-1] == {
        "allow": True,
        "type": "c",
        "major": 1,
        "minor": 3,
        "access": "rwm",
    }
    assert made["mounts"][-1] == {
        "destination": "/lib/card.so",
        "source": "/lib/card.so",
        "type": "bind",
        "options": ["ro", "bind"],
    }
    assert made["hooks"] == {"createContainer": [{"path": "/bin/hook", "args": ["hook", "go"]}]}


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("vendor.example/card=9", "unresolvable CDI devices vendor.example/card=9"),
        ("vendor.example/card=gone", "/dev/no-such-card: No such"),
    ],
)
def test_a_device_that_is_not_here_is_refused(folders: tuple[Path, ...], name: str, words: str) -> None:
    with pytest.raises(EngineError, match=words):
        load_cdi_edits(plan(name), folders)
