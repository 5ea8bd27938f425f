"""What is not the swarm's on an engine, and so is not ours to delete."""

from typing import Any

from node_agent.host_tools.purge.foreign_objects import ForeignObjects, find_foreign_objects

MADE_UP, ANOTHER = "a" * 64, "b" * 64


def container(
    name: str, image: str, *volumes: str, task: bool = False, state: str = "running"
) -> dict[str, Any]:
    mounts = [{"Type": "volume", "Name": volume} for volume in volumes]
    labels = {"shoal.cluster": "c"} if task else None
    return {
        "Id": "f" * 64,
        "Names": [f"/{name}"],
        "ImageID": image,
        "Labels": labels,
        "State": state,
        "Mounts": mounts,
    }


def image(key: str, *tags: str) -> dict[str, Any]:
    return {"Id": f"sha256:{key}", "RepoTags": list(tags) or None}


def test_an_engine_that_only_ran_tasks_has_nothing_of_others() -> None:
    images = [
        image("web", "web:1"),
        image("pulled by digest"),
        image("the same, in containerd's store", f"web:0@sha256:{ANOTHER}"),
    ]
    found = find_foreign_objects(
        [container("web.1", "sha256:web", MADE_UP, task=True)], [{"Name": MADE_UP}], images
    )
    assert found == ForeignObjects()
    assert str(found) == ""


def test_what_people_put_there_is_theirs() -> None:
    found = find_foreign_objects(
        [
            container("web.1", "sha256:web", "orders", task=True),
            container("db", "sha256:db", "data"),
            container("job", "sha256:web", ANOTHER, state="exited"),
        ],
        [{"Name": name} for name in ("orders", "data", ANOTHER)],
        [image("web", "web:1"), image("db"), image("built", "mine:1", "mine:2")],
    )
    assert found == ForeignObjects(
        running=("db",),
        stopped=("job",),
        volumes=(ANOTHER, "data", "orders"),
        images=("db", "mine:1", "mine:2", "web:1"),
    )


def test_many_names_are_shortened_and_counted() -> None:
    assert (
        str(ForeignObjects(volumes=(MADE_UP, *"bcdefg"), running=("db",)))
        == "1 container (db), 7 volumes (aaaaaaaaaaaa, b, c, d, e and 2 more)"
    )
