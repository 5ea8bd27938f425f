"""New mounts that would get the wrong files are rejected, and those that have data remain deployable."""

from types import SimpleNamespace

import pytest

from compose_specs.files import ProjectOptions
from deploy.project.mount_checks import check_mounts
from deploy.stack_source import InvalidStackError
from tests.unit.compose_specs.compose_projects import FOLDER, project


def check(*services, on_node=False, deployed=(), volumes=(), paths=(), text="", is_local=True, select=()):
    """Check a project with a service for each list of mounts. `deployed` has their current SOURCE:TARGET."""
    running = []
    for index, entry in enumerate(deployed):
        source, target = entry.split(":")
        mounts = [{"Type": "bind" if source[0] == "/" else "volume", "Source": source, "Target": target}]
        running.append(
            {"Spec": {"Name": f"shop_s{index}", "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}}
        )
    responses = {
        "/services": running,
        "/shoal/volumes": [{"Name": f"shop_folder-{name}", "HasData": True} for name in volumes],
        "/shoal/stacks/shop/file": {"Text": text, "Directory": "other:/old/shop"},
        "/shoal/data": [{"ID": "n1", "Paths": {path: {"Kind": "folder", "Size": 1} for path in paths}}],
    }
    context = SimpleNamespace(
        client=SimpleNamespace(**dict.fromkeys(("get", "list", "post"), lambda path, *_: responses[path])),
        endpoint=SimpleNamespace(address="unix:///run/shoal.sock" if on_node else "ssh://node"),
        swarm_info={"NodeID": "n1"},
    )
    lines = "".join(f"  s{i}: {{image: a, volumes: {mounts.split()}}}\n" for i, mounts in enumerate(services))
    loaded = project(
        f"services:\n{lines}", env={"PWD": FOLDER, "DATA": "/mnt"}, choice=ProjectOptions(services=select)
    )
    return check_mounts(context, loaded, is_local=is_local)


@pytest.mark.parametrize(
    "mount", ["../db:/d", "../a.ini:/a:ro", "~/db:/d", "${HOME}/db:/d", "$PWD/../db:/d", "..:/d"]
)
def test_client_path_outside_the_project_needs_a_node(mount):
    with pytest.raises(InvalidStackError, match="outside the project"):
        check(mount)
    assert check(mount, on_node=True) == []


@pytest.mark.parametrize(
    "services",
    [
        ("/srv/db:/d /home/ann/db:/e ${DATA}/db:/f /var/run/docker.sock:/s",),
        ("./data:/a", "./data/:/b:ro", "./database:/c", "../shop/data:/d"),
        (".:/app ./data:/app/data",),
        (".:/app /app/data", "./data/db:/db"),
        ("./html:/a:ro", "./html/img:/b:ro"),
    ],
)
def test_mounts_that_behave_as_in_compose_are_accepted(services):
    assert check(*services) == []


def test_existing_outside_path_remains_deployable():
    assert check("../db:/d", deployed=["/srv/db:/d"])
    assert check("../db:/d", paths=["/srv/db"])


def test_temporary_checkout_does_not_count_as_data_on_a_node():
    with pytest.raises(InvalidStackError, match=r"\.\./db is outside"):
        check("../db:/d", paths=["/srv/db"], on_node=True, is_local=False)


@pytest.mark.parametrize("on_node", [False, True])
@pytest.mark.parametrize("mount", ["../db:/d", "${DATA}/db:/d"])
def test_another_checkout_does_not_abandon_data(mount, on_node):
    with pytest.raises(InvalidStackError, match="/old/db"):
        check(mount, deployed=["/old/db:/d"], paths=["/old/db"], on_node=on_node)


def test_data_can_move_with_the_project_or_by_editing_the_file():
    assert check("../db:/d", deployed=["/old/db:/d"], paths=["/old/db", "/srv/db"], on_node=True) == []
    assert check("/new/db:/d", deployed=["/old/db:/d"], paths=["/old/db"]) == []


@pytest.mark.parametrize(
    ("services", "volumes"),
    [
        (("./data:/a", "./data/up:/b:ro"), ("data", "data-up")),
        (("./data:/a:ro ./data/up:/b",), ("data", "data-up")),
        (("./data/cache:/a", "./data-cache:/b"), ("data-cache",)),
        (("./写真:/a ./音楽:/b",), ("-",)),
    ],
)
def test_split_and_merged_directories_are_rejected_unless_they_have_data(services, volumes):
    with pytest.raises(InvalidStackError, match="share"):
        check(*services)
    assert check(*services, on_node=True) == []
    assert len(check(*services, volumes=volumes)) == 1


@pytest.mark.parametrize("select", [(), ("s1",)])
@pytest.mark.parametrize("on_node", [False, True])
@pytest.mark.parametrize(
    ("mount", "hint"), [("./a-b:/b", "rename ./a-b"), ("./a/b/c:/c", "mount ./a/b instead")]
)
def test_new_mount_is_checked_against_a_deployed_volume(mount, hint, on_node, select):
    state = {"deployed": ["shop_folder-a-b:/a"], "volumes": ["a-b"], "text": "./a/b:/a"}
    with pytest.raises(InvalidStackError, match=hint):
        check("./a/b:/a", mount, on_node=on_node, select=select, **state)


def test_service_that_is_not_deployed_does_not_block_the_others():
    assert check("./data/db:/db", "./data:/data ../backups:/backups", select=("s0",)) == []
