"""A change of a service is written into its stack's file: this change, whole, and nothing else."""

import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.resources.requests import convert_json
from node_agent.docker_api.resources.stacks.service_file import (
    RewrittenStackFile,
    merge_service_change,
    rewrite_stack_file,
)
from node_agent.docker_api.resources.stacks.stack_drift import stack_file_to_json, to_deployed_service
from node_agent.docker_api.resources.views import views
from shoal.client.services.create_spec import ResolvedIds
from shoal.console.service_editor.fields import OptionLine, apply_line_changes
from shoal_common.api.commands import Command, CreateNetwork, CreateService, DeployStack, UpdateService
from shoal_common.api.objects import DeployedService
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    Limits,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    Privileges,
    ReplicatedMode,
    Resources,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from stack_specs.writing.edit import diff_lines, format_patch
from testkit.assertions import GoldenTable
from testkit.snapshots import apply_changes
from tests.unit.stack_specs.stack_files import planned

GOLDEN = GoldenTable("service_file")

TEXT = """\
services:
  web:
    image: nginx:1  # ours
    environment:
      LEVEL: info
      API_TOKEN: ${API_TOKEN}
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 32M
"""
CONTAINER = ContainerSpec(image="nginx:1", env=("LEVEL=info", "API_TOKEN=hunter2"))


def service(
    container: ContainerSpec = CONTAINER, *, replicas: int = 2, megabytes: int = 32, network: str = "n1"
) -> ServiceSpec:
    template = TaskSpec(
        container_spec=container,
        networks=(NetworkAttachmentConfig(target=network),),
        resources=Resources(limits=Limits(memory_bytes=megabytes << 20)),
    )
    return ServiceSpec(
        name="shop_web",
        labels={STACK_LABEL: "shop"},
        task_template=template,
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
    )


def after(snapshot: Snapshot, *commands: Command) -> Snapshot:
    for command in commands:
        snapshot = apply_changes(snapshot, *admit(snapshot, command).changes, at=snapshot.version * 10**9)
    return snapshot


def deployed(text: str = TEXT, *, is_project: bool = False) -> Snapshot:
    spec = StackSpec(name="shop", text=text, is_project=is_project)
    network = NetworkSpec(name="shop_default", labels={STACK_LABEL: "shop"})
    return after(
        EMPTY_SNAPSHOT,
        CreateNetwork(id="n1", spec=network),
        CreateService(id="web", spec=service()),
        DeployStack(request_id="r1", spec=spec),
    )


def update(snapshot: Snapshot, spec: ServiceSpec, options: Extensions | None = None) -> Snapshot:
    version = snapshot.services["web"].version
    request = f"u{snapshot.version}"
    return after(
        snapshot, UpdateService(request_id=request, id="web", version=version, spec=spec, extensions=options)
    )


def written(before: Snapshot, snapshot: Snapshot) -> RewrittenStackFile:
    states = (to_deployed_service(snapshot.services["web"]) for snapshot in (before, snapshot))
    return rewrite_stack_file(snapshot, snapshot.stacks["shop"], *states)


def kept(snapshot: Snapshot, file: RewrittenStackFile) -> Snapshot:
    """Store the new file, as the handler does."""
    spec = replace(snapshot.stacks["shop"].spec, text=file.text)
    return after(snapshot, DeployStack(request_id=f"k{snapshot.version}", spec=spec, services=file.services))


def test_one_line_changes_and_the_file_is_true_again() -> None:
    first = deployed()
    snapshot = update(first, service(megabytes=64))
    file = written(first, snapshot)
    assert diff_lines(TEXT, file.text) == [
        {"Line": 11, "Before": "          memory: 32M", "After": "          memory: 64M"}
    ]
    assert stack_file_to_json(snapshot, "shop")["Differences"]
    assert stack_file_to_json(kept(snapshot, file), "shop")["Differences"] == []


def test_what_was_left_out_of_the_file_before_stays_out() -> None:
    first = deployed()
    scaled = update(first, service(replicas=9))
    log = replace(CONTAINER, env=(*CONTAINER.env, "LOG=x"))
    snapshot = update(scaled, service(log, replicas=9))
    file = written(scaled, snapshot)
    assert [line["After"] for line in diff_lines(TEXT, file.text)] == ["      LOG: x"]
    differences = stack_file_to_json(kept(snapshot, file), "shop")["Differences"]
    assert [difference["Path"] for difference in differences] == ["Mode.Replicated.Replicas"]


def test_a_password_is_not_written_and_the_difference_stays_visible() -> None:
    first = deployed()
    snapshot = update(first, service(replace(CONTAINER, env=("LEVEL=info", "API_TOKEN=swordfish"))))
    file = written(first, snapshot)
    GOLDEN.check("password in the environment", file.problem)
    assert file.text == TEXT
    both = update(first, service(replace(CONTAINER, env=("LEVEL=debug", "API_TOKEN=swordfish"))))
    file = written(first, both)
    assert file.problem == ""
    assert "swordfish" not in file.text
    assert [line["After"] for line in diff_lines(TEXT, file.text)] == ["      LEVEL: debug"]
    assert [one["After"] for one in stack_file_to_json(kept(both, file), "shop")["Differences"]] == [
        "(hidden)"
    ]


def test_what_a_file_cannot_say_leaves_it_whole() -> None:
    first = deployed()
    container = replace(CONTAINER, env=("LEVEL=debug",), groups=("staff",))
    file = written(first, update(first, service(container)))
    assert file == RewrittenStackFile(TEXT, file.services, file.problem)
    GOLDEN.check("field without a Compose key", file.problem)


def test_a_key_of_an_alias_is_left_to_people() -> None:
    text = """\
x-common: &common
  environment: {LEVEL: info}
services:
  web:
    <<: *common
    image: nginx:1
"""
    first = deployed(text)
    file = written(first, update(first, service(replace(CONTAINER, env=(*CONTAINER.env, "LOG=x")))))
    GOLDEN.check("YAML alias", file.problem)
    # A single value may stand beside the alias.
    file = written(first, update(first, service(replace(CONTAINER, image="nginx:2"))))
    assert [line["After"] for line in diff_lines(text, file.text)] == ["    image: nginx:2"]


def test_a_project_keeps_its_short_keys() -> None:
    text = "services:\n  web:\n    image: nginx:1\n    mem_limit: 32m\n    scale: 2\n"
    first = deployed(text, is_project=True)
    file = written(first, update(first, service(replicas=3, megabytes=64)))
    assert file.text == "services:\n  web:\n    image: nginx:1\n    mem_limit: 64M\n    scale: 3\n"


def test_a_service_of_another_file_is_not_begun_anew() -> None:
    text = "include: [web.yml]\nservices:\n  db:\n    image: postgres\n"
    first = deployed(text, is_project=True)
    file = written(first, update(first, service(replicas=3)))
    assert file.text == text
    GOLDEN.check("service in another file", file.problem)


@pytest.mark.parametrize(
    "text", [TEXT, TEXT.removesuffix("\n"), TEXT.replace("memory: 32M", "memory: 32M\n\n")]
)
def test_git_applies_the_patch(text: str, tmp_path: Path) -> None:
    first = deployed(text)
    mount = Mount(type="volume", source="logs", target="/logs")
    file = written(first, update(first, service(replace(CONTAINER, mounts=(mount,)), megabytes=64)))
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop" / "stack.yml").write_text(text)
    command = ("git", "apply", "--unsafe-paths", "-")
    subprocess.run(
        command, cwd=tmp_path, input=format_patch("shop/stack.yml", text, file.text).encode(), check=True
    )
    assert (tmp_path / "shop" / "stack.yml").read_text() == file.text


STATES = st.builds(
    lambda replicas, megabytes, env: DeployedService(
        spec=service(replace(CONTAINER, env=tuple(env)), replicas=replicas, megabytes=megabytes)
    ),
    st.integers(1, 3),
    st.integers(8, 10),
    st.lists(st.sampled_from(["A=1", "B=1", "C=1"]), unique=True),
)


@given(STATES, STATES, STATES)
def test_a_change_is_taken_from_any_state_to_any_other(
    known: DeployedService, before: DeployedService, then: DeployedService
) -> None:
    assert merge_service_change(known, known, then) == then
    assert merge_service_change(known, before, before) == known
    assert merge_service_change(then, before, then) == then


def test_a_privilege_has_no_key_either() -> None:
    first = deployed()
    container = replace(CONTAINER, privileges=Privileges(no_new_privileges=True))
    assert "do not support NoNewPrivileges" in written(first, update(first, service(container))).problem


@pytest.mark.parametrize("line", ["back", "name=back,alias=www"])
@pytest.mark.parametrize("networks", ["", "[default]", "\n      - default", "{default: }"])
def test_a_network_added_in_the_console_is_deployed_unchanged_from_the_file(networks: str, line: str) -> None:
    text = "services:\n  web:\n    image: nginx:1\n" + (f"    networks: {networks}\n" if networks else "")
    first = after(deployed(text), CreateNetwork(id="n2", spec=NetworkSpec(name="back")))
    names = {"n1": "shop_default", "n2": "back"}
    known = ResolvedIds(networks={name: key for key, name in names.items()}, secrets={}, configs={})
    shown_service = {"Spec": views.service_spec_to_json(first.services["web"].spec)}
    spec = apply_line_changes(
        shown_service, [], [OptionLine("network", "", line)], networks=names, resolved_ids=known
    ).spec
    file = written(first, update(first, convert_json(spec, ServiceSpec)))

    (request,) = planned(file.text).services
    in_file = {network["Target"]: network["Aliases"] for network in request.body["TaskTemplate"]["Networks"]}
    in_service = {
        names[network["Target"]]: network.get("Aliases") for network in spec["TaskTemplate"]["Networks"]
    }
    assert in_file.keys() == in_service.keys()
    assert in_file["back"] == in_service["back"]
