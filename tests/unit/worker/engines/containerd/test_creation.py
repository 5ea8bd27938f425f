"""What containerd's tasks cannot have is refused, not passed over."""

from pathlib import Path

import pytest

from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec, Mount
from testkit.assertions import raises_code
from worker.engines.containerd.bundle.image_config import parse_image_config
from worker.engines.containerd.creation import (
    build_container_metadata,
    read_account_files,
    validate_supported_options,
)
from worker.interfaces import ContainerPlan, EngineError


def plan(run: RunOptions | None = None, **spec: object) -> ContainerPlan:
    return ContainerPlan(name="x", labels={}, spec=ContainerSpec(**spec), run=run)  # type: ignore[arg-type]


def test_what_can_be_had() -> None:
    validate_supported_options(plan())
    validate_supported_options(
        plan(
            RunOptions(runtime="runc", userns="host"),
            mounts=(Mount(type="volume", target="/x"),),
            isolation="default",
        )
    )


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        (plan(RunOptions(userns="private")), "requires_docker"),
        (plan(isolation="hyperv"), "windows_only"),
    ],
)
def test_what_cannot(asked: ContainerPlan, code: str) -> None:
    with raises_code(EngineError, code):
        validate_supported_options(asked)


def test_a_container_has_the_labels_of_its_image_unless_the_task_says_otherwise_and_its_ports() -> None:
    image = parse_image_config({"Labels": {"maker": "them", "tier": "back"}, "ExposedPorts": {"80/tcp": {}}})
    task = ContainerPlan(name="x", labels={"tier": "front"}, spec=ContainerSpec())
    described = build_container_metadata(task, image, "sha256:1")
    assert (described.labels, described.exposed_ports) == ({"maker": "them", "tier": "front"}, ("80/tcp",))


@pytest.mark.parametrize("link", ["etc", "etc/passwd", "etc/group"])
def test_users_are_those_of_the_image_where_its_files_are_links(tmp_path: Path, link: str) -> None:
    (tmp_path / "store" / "etc").mkdir(parents=True)
    for name in ("passwd", "group"):
        (tmp_path / "store" / "etc" / name).write_text(f"{name} of the image")
    (tmp_path / link).parent.mkdir(exist_ok=True)
    (tmp_path / link).symlink_to(f"/store/{link}")
    found = read_account_files(tmp_path)
    assert found == tuple(
        f"{name} of the image" if link in ("etc", f"etc/{name}") else "" for name in ("passwd", "group")
    )
