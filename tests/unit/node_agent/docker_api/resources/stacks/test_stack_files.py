"""The file of a stack is kept as it was typed, says what was changed by hand since, and goes with the
stack.
"""

import msgspec
import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.stacks.stacks import MAX_STACK_FILE_BYTES
from manager.queries.stacks.stack_compression import decompress_services
from manager.store.frames import SnapshotRestorer, encode
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.resources.stacks.stack_drift import stack_file_to_json
from node_agent.docker_api.resources.stacks.stacks import (
    StackFileBody,
    complete_sync_state,
    sync_state_to_json,
)
from shoal.console.stacks import parse_file_change
from shoal_common.api.commands import (
    Command,
    CreateNetwork,
    CreateService,
    DeployStack,
    RemoveService,
    RemoveStack,
    UpdateService,
)
from shoal_common.api.errors import InvalidArgument, NotFound
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import Stack
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    Limits,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    ReplicatedMode,
    Resources,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from shoal_common.api.stacks.gitops import GitOpsState, Repository
from stack_specs.writing.drift import apply_file_change
from stack_specs.writing.redact import is_likely_secret, mask_secret_values
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes

TEXT = """\
services:
  web:
    image: nginx  # ours
    environment:
      TAG: ${TAG}
      API_TOKEN: ${API_TOKEN}
    deploy:
      replicas: 2
  db:
    image: postgres
"""
FILE = StackSpec(name="shop", text=TEXT, variables={"TAG": "1", "API_TOKEN": None}, author="ann")
KEPT = DeployStack(request_id="r1", spec=FILE)


def service(name: str, *env: str, replicas: int = 1, network: str = "n1") -> ServiceSpec:
    container = ContainerSpec(image="nginx", env=env)
    return ServiceSpec(
        name=f"shop_{name}",
        labels={STACK_LABEL: "shop"},
        task_template=TaskSpec(container_spec=container, networks=(NetworkAttachmentConfig(target=network),)),
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
    )


def after(snapshot: Snapshot, *commands: Command) -> Snapshot:
    for command in commands:
        snapshot = apply_changes(snapshot, *admit(snapshot, command).changes, at=snapshot.version * 10**9)
    return snapshot


WEB = service("web", "TAG=1", "API_TOKEN=hunter2", replicas=2)
SHOP = after(
    EMPTY_SNAPSHOT,
    CreateNetwork(id="n1", spec=NetworkSpec(name="shop_default", labels={STACK_LABEL: "shop"})),
    CreateService(id="web", spec=WEB),
    CreateService(id="db", spec=service("db")),
)
DEPLOYED = after(SHOP, KEPT)


def test_it_is_shown_as_it_was_typed_without_secret_values() -> None:
    found = stack_file_to_json(DEPLOYED, "shop")
    assert (found["Text"], found["Written"], found["Author"], found["Differences"]) == (
        TEXT,
        False,
        "ann",
        [],
    )
    assert found["Variables"] == {"TAG": "1", "API_TOKEN": None}
    assert "hunter2" not in str(found)


def test_what_was_changed_by_hand_has_its_line() -> None:
    container = replace(
        WEB.task_template.container_spec or ContainerSpec(), env=("TAG=2", "API_TOKEN=swordfish")
    )
    changed = replace(
        WEB,
        task_template=replace(WEB.task_template, container_spec=container),
        mode=service("web", replicas=5).mode,
    )
    snapshot = after(
        DEPLOYED,
        UpdateService(request_id="r2", id="web", version=DEPLOYED.services["web"].version, spec=changed),
        RemoveService(id="db"),
        CreateService(id="new", spec=service("new")),
    )
    found = [
        (one["Service"], one["Line"], one["Change"], one.get("Before"), one.get("After"))
        for one in stack_file_to_json(snapshot, "shop")["Differences"]
    ]
    assert found == [
        ("shop_db", 9, "removed", None, None),
        ("shop_new", None, "added", None, None),
        ("shop_web", 8, "changed", "2", "5"),
        ("shop_web", 6, "changed", "(hidden)", "(hidden)"),
        ("shop_web", 5, "changed", "1", "2"),
    ]


def test_the_newer_content_of_a_folder_is_no_change_by_hand() -> None:
    def with_folder(source: str) -> ServiceSpec:
        mount = Mount(type="image", source=source, target="/etc/nginx", read_only=True)
        template = TaskSpec(container_spec=ContainerSpec(image="nginx", mounts=(mount,)))
        return ServiceSpec(name="shop_web", labels={STACK_LABEL: "shop"}, task_template=template)

    snapshot = after(EMPTY_SNAPSHOT, CreateService(id="web", spec=with_folder("shoal-folder/shop:1")), KEPT)
    for source, differs in (("shoal-folder/shop:2", False), ("nginx:2", True)):
        update = UpdateService(
            request_id="r2", id="web", version=snapshot.services["web"].version, spec=with_folder(source)
        )
        assert bool(stack_file_to_json(after(snapshot, update), "shop")["Differences"]) == differs


def test_a_stack_of_another_client_has_a_file_too() -> None:
    found = stack_file_to_json(SHOP, "shop")
    assert found["Written"]
    assert "TAG: '1'" in found["Text"] or 'TAG: "1"' in found["Text"]
    assert "hunter2" not in found["Text"]
    with raises_code(NotFound, "not_found", kind="stack", name="blog"):
        stack_file_to_json(SHOP, "blog")


def test_the_file_goes_with_the_last_service() -> None:
    one_left = after(DEPLOYED, RemoveService(id="db"))
    assert "shop" in one_left.stacks
    assert "shop" not in after(one_left, RemoveService(id="web")).stacks


def test_it_comes_back_with_what_was_changed_since() -> None:
    """The network of a stack that comes back has another id, which does not count as a change."""
    kept = decompress_services(DEPLOYED.stacks["shop"])
    back = after(
        EMPTY_SNAPSHOT,
        CreateNetwork(id="n2", spec=NetworkSpec(name="shop_default", labels={STACK_LABEL: "shop"})),
        CreateService(id="web2", spec=service("web", "TAG=1", "API_TOKEN=hunter2", replicas=5, network="n2")),
        CreateService(id="db2", spec=service("db", network="n2")),
        replace(KEPT, services=kept),
    )
    assert [(one["Service"], one["Path"]) for one in stack_file_to_json(back, "shop")["Differences"]] == [
        ("shop_web", "Mode.Replicated.Replicas")
    ]


def test_a_retry_does_nothing_and_a_second_removal_is_refused() -> None:
    assert admit(DEPLOYED, KEPT).changes == ()
    gone = after(DEPLOYED, RemoveStack(request_id="r3", name="shop"))
    assert admit(gone, RemoveStack(request_id="r3", name="shop")).changes == ()
    with pytest.raises(NotFound):
        admit(gone, RemoveStack(request_id="r4", name="shop"))


@pytest.mark.parametrize("text", ["", "x" * MAX_STACK_FILE_BYTES])
def test_a_file_that_is_too_large_is_refused_with_the_limit(text: str) -> None:
    with raises_code(InvalidArgument, "invalid_value", field="Text", limit=MAX_STACK_FILE_BYTES):
        admit(SHOP, replace(KEPT, spec=replace(FILE, text=text)))


def test_snapshots_hold_it() -> None:
    restoration = SnapshotRestorer()
    for frame in encode(DEPLOYED):
        restoration.feed(frame)
    assert restoration.finish().stacks == DEPLOYED.stacks


def test_whatever_was_changed_by_hand_can_be_kept_in_the_file() -> None:
    """A deploy of the file with these edits changes nothing, and each line that has nothing to do with them
    stays.
    """
    snapshot = after(DEPLOYED, CreateNetwork(id="front", spec=NetworkSpec(name="ingress", ingress=True)))
    container = replace(
        WEB.task_template.container_spec or ContainerSpec(),
        image="nginx:2",
        env=("TAG=1", "API_TOKEN=hunter2", "LOG=x"),
        mounts=(Mount(type="volume", source="logs", target="/logs"),),
    )
    limits = Resources(limits=Limits(nano_cpus=500_000_000, memory_bytes=64 << 20))
    spec = replace(
        WEB,
        task_template=replace(WEB.task_template, container_spec=container, resources=limits),
        mode=service("web", replicas=5).mode,
    )
    options = Extensions(
        web=Web(routes=(WebRoute(host="notes.example.org", path="/", port=80),)), backup_schedule="0 3 * * *"
    )
    change = UpdateService(
        request_id="u1", id="web", version=snapshot.services["web"].version, spec=spec, extensions=options
    )
    found = stack_file_to_json(after(snapshot, change, RemoveService(id="db")), "shop")
    assert all(one["HasKey"] for one in found["Differences"])
    text = found["Text"]
    for edit in found["Edits"]:
        text = apply_file_change(text, parse_file_change(edit))
    assert (
        text
        == """\
services:
  web:
    image: nginx:2  # ours
    environment:
      TAG: ${TAG}
      API_TOKEN: ${API_TOKEN}
      LOG: x
    deploy:
      replicas: 5
      resources:
        limits:
          cpus: "0.5"
          memory: 64M
    volumes:
      - logs:/logs
    x-shoal:
      backup_schedule: 0 3 * * *
      web:
        - notes.example.org=80
volumes:
  logs:
    name: logs
    external: true
"""
    )


def test_git_variables_are_withheld_unless_the_stored_file_shows_them() -> None:
    variables = {"TAG": "1", "API_TOKEN": "marker-1", "SOURCE": "marker-2"}
    sync = GitOpsState(repository=Repository(url="https://host/shop.git", variables=variables))
    stack = Stack(id="shop", spec=FILE, gitops=sync)
    response = sync_state_to_json(stack)
    assert "marker" not in str(response)
    assert response["Following"]["Repository"]["Variables"] == {"TAG": "1"}

    # Storing the response again never drops the values, and never hands them to another repository.
    body = msgspec.convert(response, StackFileBody)
    assert complete_sync_state(body, stack) == sync
    assert complete_sync_state(body, None) is None
    moved = replace(sync, repository=replace(sync.repository, url="https://host/other.git"))
    assert complete_sync_state(body, replace(stack, gitops=moved)) is None


def test_messages_name_secret_variables_instead_of_quoting_them() -> None:
    variables = {"TAG": "1.2.3", "API_TOKEN": "marker", "KEY": "first line\nsecond line"}
    text = f"web:1.2.3: invalid port 'marker', invalid size {variables['KEY']!r}, #5 second line"
    assert (
        mask_secret_values(text, variables, is_likely_secret)
        == "web:1.2.3: invalid port '${API_TOKEN}', invalid size '${KEY}', #5 ${KEY}"
    )
