"""Services run where their data is, and never start with empty data while it may be elsewhere."""

from typing import Any

import pytest

from shoal.deploy.data import PlacementPlan
from shoal.deploy.planner.data_locations import AmbiguousLocationError, add_anonymous_volumes, plan_placement
from shoal.deploy.project.mount_sources import collect_mount_sources, describe_data
from shoal_common.api.stacks.project_data import HostPathInfo, NodeDataReport
from stack_specs.errors import FieldError
from testkit.assertions import GoldenTable
from tests.unit.stack_specs.compose.compose_projects import FOLDER, project

GOLDEN = GoldenTable("compose_messages")
FULL, EMPTY = HostPathInfo(kind="folder", size=100), HostPathInfo(kind="folder")
SHARED = HostPathInfo(kind="folder", size=100, share="nas:/media")
PATHS = ("/srv/a", "/srv/a/tv", "/srv/b", f"{FOLDER}/data")


def node(name: str, *, tasks: int = 0, fits: tuple[str, ...] = ("db", "web"), **more: Any) -> NodeDataReport:
    """A node that answers. Paths are by their last name."""
    there = more.pop("there", {})
    paths = {path: there.get(path.rpartition("/")[2], HostPathInfo()) for path in PATHS}
    return NodeDataReport(
        id=f"id-{name}", name=name, is_free=True, tasks=tasks, fits=fits, paths=paths, **more
    )


def map_nodes(placement):
    """Return the node that each service is pinned to by its first sticky path."""
    return {name: placement.volumes[paths[0]] for name, paths in placement.sticky_paths.items() if paths}


def least_loaded(groups):
    selected = []
    for _, candidates in groups:
        selected.append(min(candidates, key=lambda node: (node.tasks + selected.count(node), node.name)))
    return selected


REMEMBERS = node("w1")


def homes(
    nodes: list[NodeDataReport],
    *,
    db: tuple[str, ...] = ("/srv/a:/a",),
    web: tuple[str, ...] = (),
    own: str = "",
    used: dict[str, str] | None = None,
    more: str = "",
) -> PlacementPlan:
    text = f"services: {{db: {{image: a, volumes: {[*db]}}}, web: {{image: a, volumes: {[*web]}}}}}\n{more}"
    read = project(text)
    data = collect_mount_sources(read.model, read.directory)
    return plan_placement(data, nodes, least_loaded, local_node_id=own, deployed_paths=used or {})


def test_a_service_runs_on_the_node_that_has_its_folder() -> None:
    found = homes([REMEMBERS, node("w2", tasks=9, there={"a": FULL})])
    assert (found.sticky_paths, found.volumes) == ({"db": ("/srv/a",)}, {"/srv/a": "id-w2"})
    assert found.constraints == {"db": ()}
    GOLDEN.check("placement follows a directory", [note.text for note in found.notes])
    assert not found.directories


def test_the_swarm_remembers_where_a_folder_is() -> None:
    others = node("w1", there={"a": FULL}, tasks=0)
    silent = NodeDataReport(id="id-w2", name="w2", error="is down", fits=("db",), homes=("/srv/a",))
    found = homes([others, silent], own="id-w1")
    assert (found.sticky_paths, found.volumes, found.data_warnings) == ({"db": ("/srv/a",)}, {}, ())
    there = node("w2", there={"tv": FULL}, homes=("/srv/a",))
    part = homes([others, there], db=("/srv/a/tv:/tv",))
    assert part.sticky_paths == {"db": ("/srv/a",)}, "a folder around it has the home"


def test_data_that_has_left_a_node_does_not_count() -> None:
    old = node("w1", there={"a": FULL}, old_copies=("/srv/a",))
    found = homes([old, node("w2", tasks=9)], own="id-w1")
    assert found.volumes == {"/srv/a": "id-w2"}
    with GOLDEN.raises(FieldError, "only a stale copy") as refused:
        homes([old])
    assert refused.value.remedy.endswith("`shoal volume set-primary /srv/a w1`")


def test_a_share_does_not_move_with_the_folders_beside_it() -> None:
    first = node("w1", there={"a": SHARED, "b": FULL})
    nodes = [first, node("w2", there={"a": SHARED}), node("w3")]
    silent = NodeDataReport(id="id-w4", name="w4", error="is down", fits=("db",))
    found = homes([*nodes, silent], db=("/srv/a:/media", "/srv/b:/config"))
    assert (found.sticky_paths, found.volumes) == ({"db": ("/srv/b",)}, {"/srv/b": "id-w1"})
    assert found.constraints == {"db": ("node.id != id-w3", "node.id != id-w4")}


@pytest.mark.parametrize(
    ("mount", "expected"),
    [("/srv/a:/a", {"/srv/a": "id-w2"}), ("/srv/a:/data", {"/srv/a": "id-w1"}), ("/a", {})],
)
def test_a_new_folder_joins_the_anonymous_volume_of_its_service_unless_it_replaces_it(mount, expected):
    read = project(f"services: {{db: {{image: a, volumes: ['{mount}']}}}}")
    name = read.model.name
    owner = {"Project": name, "ServiceName": f"{name}_db", "Slot": 1, "Target": "/data"}
    known = [{"Name": "anonymous", "HasData": True, "Owner": owner}]
    data = add_anonymous_volumes(describe_data(read, ""), known)
    assert (
        plan_placement(
            data, [node("w1"), node("w2", tasks=5, homes=("anonymous",))], least_loaded
        ).directories
        == expected
    )


def test_anonymous_volumes_of_stateful_replicas_need_not_be_on_one_node():
    read = project("{services: {db: {image: a, scale: 2, volumes: ['data:/a']}}, volumes: {data: {}}}")
    name, known = read.model.name, []
    for slot in (1, 2):
        replica = {"ServiceName": f"{name}_db", "Slot": slot}
        owner = {**replica, "Project": name, "Target": "/data"}
        known.append({"Name": f"anonymous{slot}", "HasData": True, "Owner": owner})
        known.append({"Name": f"named{slot}", "HasData": True, "Claim": replica})
    sources = add_anonymous_volumes(describe_data(read, ""), known)
    assert [source.name for source in sources] == [f"{name}_data", "anonymous1"]


def test_new_volumes_of_several_services_get_one_node():
    nodes, declared = [node("w1", tasks=1), node("w2")], "volumes: {one: {}, two: {}}"
    shared = homes(nodes, db=("one:/a",), web=("one:/a", "two:/b"), more=declared)
    assert (shared.new_volumes, shared.volumes) == ({"shop_one": "id-w2", "shop_two": "id-w2"}, {})
    assert not homes(nodes, db=("one:/a",), web=("two:/b",), more=declared).new_volumes


def test_an_empty_folder_is_no_data() -> None:
    found = homes([node("w1", there={"a": EMPTY}), node("w2", there={"a": FULL})])
    assert map_nodes(found) == {"db": "id-w2"}


def test_a_share_is_used_on_any_node_that_has_it() -> None:
    nodes = [node("w1", there={"a": SHARED}), node("w2"), node("w3", there={"a": SHARED})]
    assert homes(nodes).constraints == {"db": ("node.id != id-w2",)}


def test_different_data_on_two_nodes_needs_a_word_of_a_person() -> None:
    nodes = [node("w1", there={"a": FULL}), node("w2", there={"a": FULL})]
    with GOLDEN.raises(FieldError, "directory on two nodes"):
        homes(nodes)
    only_second = [node("w1", there={"a": FULL}, fits=()), nodes[1]]
    assert map_nodes(homes(only_second)) == {"db": "id-w2"}


def test_what_is_only_read_may_be_on_several_nodes() -> None:
    nodes = [node("w1", there={"a": FULL}), node("w2", there={"a": FULL})]
    found = homes(nodes, db=("/srv/a:/a:ro",))
    assert found.constraints == {"db": ()}
    assert found.notes == (), "that all nodes can run it needs no note"


def test_new_data_begins_on_the_least_busy_node_and_different_services_spread() -> None:
    found = homes([node("w1", tasks=1), node("w2", tasks=1)], web=("/srv/b:/b",))
    assert map_nodes(found) == {"db": "id-w1", "web": "id-w2"}
    assert found.directories == {"/srv/a": "id-w1", "/srv/b": "id-w2"}


def test_a_new_folder_begins_on_the_disk_that_is_meant() -> None:
    nodes = [node("w1"), node("w2", tasks=9)]
    for place in nodes:
        place.paths["/srv"] = FULL if place.name == "w2" else HostPathInfo()  # type: ignore[index]
    assert homes(nodes).directories == {"/srv/a": "id-w2"}


def test_a_new_folder_beside_the_file_begins_there() -> None:
    found = homes([node("w1"), node("w2", tasks=9)], db=("./data:/data",), own="id-w2")
    assert found.directories == {f"{FOLDER}/data": "id-w2"}


def test_services_with_a_common_folder_run_together() -> None:
    nodes = [node("w1", tasks=5, there={"b": FULL}), node("w2")]
    found = homes(nodes, db=("/srv/a:/a", "/srv/b:/b"), web=("/srv/a:/a",))
    assert map_nodes(found) == {"db": "id-w1", "web": "id-w1"}
    assert found.directories == {"/srv/a": "id-w1"}


def test_a_folder_and_one_inside_of_it_are_on_one_node() -> None:
    found = homes([node("w1"), node("w2")], db=("/srv/a:/media",), web=("/srv/a/tv:/tv",))
    assert map_nodes(found) == {"db": "id-w1", "web": "id-w1"}
    apart = homes([node("w1"), node("w2")], db=("/srv/a:/media",), web=("/srv/ab:/tv",))
    assert map_nodes(apart) == {"db": "id-w1", "web": "id-w2"}


def test_companions_have_their_folders_on_the_node_of_their_main_service() -> None:
    text = """
    services:
      vpn: {image: a, container_name: gluetun}
      db: {image: a, network_mode: "service:vpn", volumes: ["/srv/a:/a"]}
      web: {image: a, network_mode: "container:gluetun", volumes: ["/srv/b:/b"]}
      other: {image: a, network_mode: "container:elsewhere", volumes: ["/srv/c:/c"]}
    """
    read = project(text)
    fits = ("vpn", "db", "web", "other")
    nodes = [node("w1", fits=fits), node("w2", fits=fits), node("w3", fits=("db", "web"))]
    found = plan_placement(collect_mount_sources(read.model, read.directory), nodes, least_loaded)
    assert map_nodes(found) == {
        "db": "id-w1",
        "web": "id-w1",
        "other": "id-w2",
    }


def test_folders_on_different_nodes_cannot_meet() -> None:
    nodes = [node("w1", there={"a": FULL}), node("w2", there={"b": FULL})]
    with GOLDEN.raises(FieldError, "directories on different nodes"):
        homes(nodes, db=("/srv/a:/a", "/srv/b:/b"))


def test_a_silent_node_may_have_the_data() -> None:
    silent = NodeDataReport(id="id-w2", name="w2", error="is down", fits=("db", "web"))
    (doubt,) = homes([node("w1"), silent]).data_warnings
    GOLDEN.check("unresponsive node", doubt)
    assert not homes([node("w1", there={"a": FULL}), silent]).data_warnings


def test_a_deployed_folder_keeps_its_node_also_while_that_is_down() -> None:
    silent = NodeDataReport(id="id-w2", name="w2", error="is down", fits=("db", "web"))
    found = homes([node("w1", there={"a": FULL}), silent], used={"/srv/a": "id-w2"})
    assert map_nodes(found) == {"db": "id-w2"}
    assert not found.directories


def test_a_deployed_folder_that_is_gone_does_not_begin_anew() -> None:
    with GOLDEN.raises(FieldError, "deployed directory is missing"):
        homes([node("w1"), node("w2")], used={"/srv/a": "id-w2"})


def test_a_volume_of_docker_compose_gets_its_node_as_home() -> None:
    volumes = "volumes: {data: {}}"
    found = homes([node("w1"), node("w2", volumes=("shop_data",))], db=("data:/d",), more=volumes)
    assert (found.volumes, found.constraints) == ({"shop_data": "id-w2"}, {})
    both = [node("w1", volumes=("shop_data",)), node("w2", volumes=("shop_data",))]
    with GOLDEN.raises(FieldError, "volume on two nodes") as refused:
        homes(both, db=("data:/d",), more=volumes)
    assert "shoal volume set-primary shop_data w1" in refused.value.remedy


HOME = NodeDataReport(id="id-w1", name="w1", fits=("db",), homes=("shop_data",), found={"shop_data": FULL})
AWAY = NodeDataReport(id="id-w1", name="w1", fits=("db",), homes=("shop_data",), error="is down")
LATER = HostPathInfo(kind="folder", size=9, changed=8)


@pytest.mark.parametrize(
    ("home", "there", "fits", "places"),
    [
        (HOME, LATER, ("db",), "w1 and w2"),  # `docker compose` ran there
        (AWAY, LATER, ("db",), "w1 and w2"),
        (HOME, HostPathInfo(kind="folder", size=9, changed=7), ("db",), ""),  # known by the last decision
        (HOME, HostPathInfo(kind="folder", changed=8), ("db",), ""),  # empty
        (HOME, HostPathInfo(kind="folder", size=9), ("db",), ""),  # an older node does not know the time
        (HOME, LATER, (), ""),  # the file's constraints exclude it
    ],
)
def test_data_that_was_written_beside_the_known_one_needs_a_choice(
    home: NodeDataReport, there: HostPathInfo, fits: tuple[str, ...], places: str
) -> None:
    other = NodeDataReport(
        id="id-w2", name="w2", fits=fits, found={"shop_data": there}, decided={"shop_data": 7}
    )
    read = project("services: {db: {image: a, volumes: ['data:/d']}}\nvolumes: {data: {}}")
    data = collect_mount_sources(read.model, read.directory)
    if not places:
        assert plan_placement(data, [home, other], least_loaded).volumes == {}
        return
    with pytest.raises(AmbiguousLocationError, match=f"shop_data .*{places}"):
        plan_placement(data, [home, other], least_loaded)
    for chosen in ("id-w1", "id-w2"):
        assert plan_placement(data, [home, other], least_loaded, overrides={"shop_data": chosen}).volumes == {
            "shop_data": chosen
        }
    assert plan_placement(data, [home, other], least_loaded, in_use=["shop_data"]).volumes == {}


def test_data_beside_an_empty_volume_needs_no_choice() -> None:
    home = node("w1", homes=("shop_data",), found={"shop_data": EMPTY})
    other = node("w2", found={"shop_data": LATER}, decided={"shop_data": 7})
    volume = {"db": ("data:/d",), "more": "volumes: {data: {}}"}
    assert homes([home, other], **volume).volumes == {"shop_data": "id-w2"}
    # A node that cannot tell may have data.
    silent = NodeDataReport(id="id-w1", name="w1", fits=("db",), homes=("shop_data",), error="is down")
    with pytest.raises(AmbiguousLocationError):
        homes([silent, other], **volume)


def test_a_folder_that_others_have_as_well_needs_a_choice_only_after_a_change() -> None:
    def nodes(there: HostPathInfo) -> list[NodeDataReport]:
        home = node("w1", there={"a": FULL}, homes=("/srv/a",))
        return [home, node("w2", there={"a": there}, decided={"/srv/a": 7})]

    assert homes(nodes(FULL)).sticky_paths == {"db": ("/srv/a",)}
    with pytest.raises(AmbiguousLocationError):
        homes(nodes(LATER))
    assert homes(nodes(LATER), db=("/srv/a:/a:ro",)).sticky_paths == {"db": ("/srv/a",)}, "it is only read"


def test_an_empty_volume_is_no_data() -> None:
    volume = {"volumes": ("shop_data",)}
    empty = node("w1", found={"shop_data": EMPTY}, **volume)
    full = node("w2", found={"shop_data": FULL}, **volume)
    found = homes([empty, full], db=("data:/d",), more="volumes: {data: {}}")
    assert found.volumes == {"shop_data": "id-w2"}


def test_an_external_volume_has_to_exist() -> None:
    with GOLDEN.raises(FieldError, "missing external volume"):
        homes([node("w1")], db=("old:/d",), more="volumes: {old: {external: true}}")


def test_what_each_node_has_needs_no_home() -> None:
    text = "['/var/run/docker.sock:/s', '/etc/localtime:/t:ro', '/:/host:ro']"
    read = project(f"services: {{web: {{image: a, volumes: {text}}}}}")
    assert collect_mount_sources(read.model, read.directory) == ()
