"""`up` shows what it does, follows all services at once, and leaves tasks where their folders are."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shoal.cli.commands.projects.up import up
from shoal.cli.confirmations import check_data_location
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import parse_args
from shoal.deploy.changed_keys import to_compose_keys
from shoal.deploy.data import ANY_SOURCE, PlacementPlan
from shoal.deploy.plan import CREATE, KEEP, REMOVE, UPDATE, Plan, PlanStep
from shoal.deploy.planner.existing import ExistingStack
from shoal.deploy.planner.images import find_deployed_node_images, find_services_without_image
from shoal.deploy.planner.placement import apply_placement, place
from shoal.deploy.project import change_summary
from shoal.deploy.project.mount_sources import describe_data
from shoal_common.api.stacks.variables import StoredValues
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.writing.difference import FieldChange
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.compose.compose_projects import FOLDER, project
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm

GOLDEN = GoldenTable("cli_messages")
SHOP = project("services: {web: {image: nginx, volumes: ['./data:/data']}}")
DATA = f"{FOLDER}/data"


def deployed(source: str, *constraints: str) -> dict[str, Any]:
    container = {"Mounts": [{"Type": "bind", "Source": source, "Target": "/data"}]}
    placement = {"Constraints": [*constraints]}
    return {"shop_web": {"Spec": {"TaskTemplate": {"ContainerSpec": container, "Placement": placement}}}}


class Nodes:
    """A swarm whose nodes answer with this."""

    def __init__(self, *answers: dict[str, Any]) -> None:
        self.client, self.answers = self, answers
        self.is_terminal = False

    def post(self, path: str, question: Any) -> object:
        assert path == "/shoal/data"
        return self.answers


def placed(nodes, services, local_node_id, primary_node=""):
    return place(nodes, describe_data(SHOP, local_node_id), (), services, {ANY_SOURCE: primary_node})


def test_placement_adds_its_constraints_to_the_service() -> None:
    (web,) = on_swarm("services: {web: {image: nginx}}").requests.services
    pinned = apply_placement(web, PlacementPlan(constraints={"web": ("node.id == n1",)}))
    assert pinned.body["TaskTemplate"]["Placement"] == {"Constraints": ["node.id == n1"]}


def test_a_later_up_leaves_the_service_with_its_data_also_while_a_node_is_down() -> None:
    there = deployed(DATA, "node.role == worker")
    there["shop_web"]["Shoal"] = {"StickyPaths": [DATA]}
    down: Any = Nodes({"ID": "id-w1", "Name": "w1", "Error": "is down"})
    assert placed(down, there, "").sticky_paths == {"web": (DATA,)}


def test_data_that_was_written_elsewhere_is_named_while_the_service_runs_and_chosen_when_it_starts() -> None:
    there = deployed(DATA)
    there["shop_web"]["Shoal"] = {"StickyPaths": [DATA]}
    used, written = ({"Kind": "folder", "Size": 2_000_000, "Changed": time} for time in (5, 9))
    home = {"ID": "id-w1", "Name": "w1", "Fits": ["web"], "Homes": [DATA], "Paths": {DATA: used}}
    other = {"ID": "id-w2", "Name": "w2", "Fits": ["web"], "Decided": {DATA: 7}, "Paths": {DATA: written}}
    nodes: Any = Nodes(home, other)
    with pytest.raises(CliError, match=r"w1 \(2MB.* w2 .*--primary-node NODE"):
        check_data_location(
            Plan(stack="shop", placement=placed(nodes, there, "id-w1")), " or --primary-node NODE"
        )
    assert placed(nodes, there, "id-w1", "w2").volumes == {DATA: "id-w2"}
    assert placed(nodes, there, "id-w1", "w1").volumes == {DATA: "id-w1"}

    there["shop_web"]["ServiceStatus"] = {"RunningTasks": 1}
    (note,) = placed(nodes, there, "id-w1", "").notes
    assert "w2 (2MB" in note.text


CHANGES = tuple(
    FieldChange(path, "a", "b")
    for path in (
        "Labels.com.docker.stack.image",
        "TaskTemplate.ContainerSpec.Image",
        "TaskTemplate.ContainerSpec.StopGracePeriod",
        "config shop_nginx.conf",
        "Shoal.Run.ShmSize",
    )
)


def test_changes_have_the_names_of_the_file() -> None:
    container = "TaskTemplate.ContainerSpec"
    paths = (f"{container}.Args", f"{container}.Mounts[/data].Source", f"{container}.Mounts[/x].Source")
    others = (
        "Labels.shoal.run-for",
        "Labels.traefik.enable",
        "Mode.Replicated.Replicas",
        "Shoal.DependsOn[0].Service",
    )
    GOLDEN.check("up: changed keys", to_compose_keys([*paths, *others], "shop"))


def test_the_plan_has_a_line_for_each_change_and_each_difference() -> None:
    steps = [
        PlanStep(kind="network", name="shop_default", action=CREATE),
        PlanStep(kind="service", name="shop_db", action=KEEP),
        PlanStep(kind="service", name="shop_web", action=UPDATE, changes=CHANGES, restart_count=2),
        PlanStep(kind="service", name="shop_old", action=REMOVE, stop_count=1),
    ]
    note = PlanNote(path=("services", "web", "mac_address"), text="is ignored")
    assert [*change_summary.format_plan("shop", steps, [note])] == [
        "+ network  default",
        "~ service  web      image, stop_grace_period, config nginx.conf and 1 more; restarts 2 tasks",
        "- service  old      stops 1 task",
        "! services.web.mac_address: is ignored",
    ]


def test_a_note_that_several_services_have_in_common_is_one_line() -> None:
    notes = [PlanNote(path=("services", name, "mac_address"), text="is ignored") for name in ("a", "b", "c")]
    GOLDEN.check("up: note for several services", [*change_summary.format_plan("shop", [], notes)])


def test_a_service_keeps_the_image_that_came_from_nodes_while_the_file_names_it() -> None:
    requests = on_swarm("services: {web: {image: 'app:2'}}").requests
    labels = {"com.docker.stack.image": "app:2"}
    there = {"shop_web": {"Spec": {"Labels": labels}, "Shoal": {"ImageFrom": "nodes"}}}
    assert find_deployed_node_images(requests.services, present(there)) == {"shop_web"}
    labels["com.docker.stack.image"] = "app:1"
    assert find_deployed_node_images(requests.services, present(there)) == set()


def present(services: dict[str, Any]) -> ExistingStack:
    return ExistingStack(networks={}, secrets={}, configs={}, services=services, network_names={})


class NoImages:
    """A swarm whose nodes have only one image."""

    client: Any

    def __init__(self) -> None:
        self.client = self

    def get(self, path: str, _query: object = None) -> object:
        if path != "/shoal/images/known:latest/pinned":
            raise ApiError(404, "no node has it")
        return {}


def test_a_file_that_has_lost_its_services_stops_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It ends before it asks the swarm: this session knows none."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("services: {}")
    here = SimpleNamespace(
        command_line=None,
        env={"HOME": str(tmp_path)},
        warn=print,
        piped_files={},
        stored_values={tmp_path.name: StoredValues()},
    )
    with GOLDEN.raises(CliError, "project: no service selected"):
        up.handler(cast("Session", here), parse_args(["--remove-orphans"], up.flags))


def test_a_mistyped_image_stops_no_running_service() -> None:
    requests = on_swarm("services: {a: {image: 'typo:1'}, b: {image: 'known:latest'}, c: {image: 'runs:1'}}")
    running = {"shop_c": {"Spec": {"TaskTemplate": {"ContainerSpec": {"Image": "runs:1"}}}}}
    missing = find_services_without_image(NoImages(), requests.requests.services, present(running))
    assert [request.stack_name for request in missing] == ["a"]
