"""`down -v` deletes the data of the node that was named, or none."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import MagicMock

import pytest
from msgspec.structs import replace

from shoal.cli.project.data_loss import confirm_data_loss, describe_volumes
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.deploy.project import removal
from shoal.deploy.project.removal import (
    NodeVolume,
    add_nested_paths,
    filter_anonymous_volumes,
    remove_service_volumes,
    remove_volumes,
)
from shoal_common.api.states import NODE_LEFT_MESSAGE
from stack_specs.names import NAMESPACE_LABEL
from testkit.assertions import GoldenTable
from tests.unit.shoal.deploy.project.test_build_flags import project_with

GOLDEN = GoldenTable("cli_messages")


class TwoOfOneName:
    """A swarm in which two nodes have the same host name."""

    client: Any

    def __init__(self) -> None:
        self.client = self
        self.removed: list[str] = []
        self.warnings: list[str] = []

    def list(self, path: str) -> list[dict[str, Any]]:
        if path == "/shoal/volumes":
            return [{"Name": "cache", "Home": {"Node": "nas"}}, {"Name": "old", "Home": None}]
        names = {"n1": "pi", "n2": "pi", "n3": "nas", "n4": "backup"}
        nodes = [{"ID": node_id, "Description": {"Hostname": name}} for node_id, name in names.items()]
        return [
            *nodes,
            {"ID": "n0", "Description": {"Hostname": "nas"}, "Status": {"Message": NODE_LEFT_MESSAGE}},
        ]

    def delete(self, path: str) -> None:
        self.removed.append(path)

    def report_progress(self, line: str) -> None: ...

    def warn(self, text: str) -> None:
        self.warnings.append(text)


def test_a_volume_stays_if_its_node_is_not_certain() -> None:
    swarm = TwoOfOneName()
    copies = [NodeVolume("data", "pi", 1), NodeVolume("cache", "nas", 1)]
    assert not remove_volumes(cast("Session", swarm), copies)
    assert swarm.removed == ["/shoal/nodes/n3/volumes/cache"], "not that of a node that has left"
    GOLDEN.check("down: ambiguous node name", swarm.warnings[0])


def test_a_volume_goes_before_its_second_copy_which_cannot_go_alone() -> None:
    swarm = TwoOfOneName()
    assert remove_volumes(
        cast("Session", swarm), [NodeVolume("cache", node, 1) for node in ("backup", "nas")]
    )
    assert swarm.removed == ["/shoal/nodes/n3/volumes/cache", "/shoal/nodes/n4/volumes/cache"]


@pytest.mark.parametrize(
    ("service_id", "user"), [("", "container backup"), ("s1", "service tools_dump"), ("removed", "")]
)
def test_only_a_container_that_is_leaving_is_waited_for(service_id: str, user: str) -> None:
    session = MagicMock()
    session.client.list.side_effect = {
        "/nodes": [{"ID": "n1"}],
        "/shoal/volumes": [],
        "/services": [{"ID": "s1", "Spec": {"Name": "tools_dump"}}],
    }.get
    labels = {"com.docker.swarm.service.id": service_id} if service_id else {}
    session.client.get.return_value = [
        {"Names": ["/backup"], "State": "running", "Labels": labels, "Mounts": [{"Name": "data"}]},
        {"Names": ["/unrelated"], "State": "running", "Mounts": [{"Name": "logs"}]},
    ]
    session.client.delete.side_effect = [ApiError(409, "volume is in use"), None]
    assert remove_volumes(session, [NodeVolume("data", "n1", 1)]) == (not user)
    assert user in str(session.warn.call_args)


def answering(responses: dict[str, Any], stored_file: Any = None) -> Session:
    client = SimpleNamespace(list=lambda path, *_: responses[path], get=lambda *_, **__: stored_file)
    return cast("Session", SimpleNamespace(client=client))


@pytest.mark.parametrize(
    ("deployed_as_external", "declared", "external", "deleted"),
    [
        ("", [], [], {"data", "data.2", "logs-1"}),
        ("", [], ["data"], {"logs-1"}),
        ("", ["data"], ["data"], {"logs-1"}),
        ("data", [], [], {"logs-1"}),
        ("logs-{{.Task.Slot}}", [], [], {"data", "data.2"}),
        ("data", ["data"], [], {"data", "data.2", "logs-1"}),
    ],
)
def test_a_volume_that_has_become_external_is_kept_despite_its_label(
    monkeypatch, deployed_as_external, declared, external, deleted
) -> None:
    own = {"Labels": {NAMESPACE_LABEL: "shop"}}
    mounts = [
        {"Type": "volume", "Source": name, "VolumeOptions": {} if name == deployed_as_external else own}
        for name in ("data", "logs-{{.Task.Slot}}")
    ]
    responses = {
        "/services": [{"Spec": {"Name": "shop_db", "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}}}}],
        "/shoal/volumes": [{"Name": "data.2", "Claim": {"Slot": 2}}],
    }
    session = answering(responses)
    usage = {"Volumes": [{"Name": name, **own} for name in ("data", "data.2", "logs-1")]}
    monkeypatch.setattr(removal, "query_local_volumes", lambda *_: [("w1", usage)])
    volumes = removal.fetch_project_volumes(session, "shop", declared, external=external)
    assert {volume.name for volume in volumes} == deleted


EXTERNAL = "volumes: {data: {external: true}}"


@pytest.mark.parametrize(
    ("files", "is_kept"),
    [
        ([EXTERNAL], True),
        (["volumes: {old: {external: true, name: data}, other: }"], True),
        (["volumes: {old: {external: {name: data}}}"], True),
        (["volumes: {old: {external: '${KEEP}', name: '${UNSET:-da}${END}'}}"], True),
        (["volumes: {a: {name: '${PASSWORD:?}'}, b: {external: maybe}, data: {external: true}}"], True),
        (["include: [gone.yaml]\nservices: {db: {env_file: gone}}", EXTERNAL], True),
        (["---\nvolumes: {old: {name: data}}", "---\nvolumes: {old: {external: true}}"], True),
        ([EXTERNAL, "volumes: {data: }"], True),
        ([EXTERNAL, "volumes: {data: {external: false}}"], False),
        ([EXTERNAL, "volumes: {data: !override {}}"], False),
        (["volumes: {data: {external: true, name: other}}"], False),
        (["volumes: {data: }"], False),
        (["volumes: ["], False),
    ],
)
def test_a_volume_that_is_external_in_the_stored_file_is_kept(monkeypatch, tmp_path, files, is_kept) -> None:
    sources = {f"{number}.yaml": text.encode() for number, text in enumerate(files)}
    text = replace(project_with(tmp_path, ".", ""), sources=sources).source_text()
    stored = {"Text": text, "Variables": {"KEEP": "true", "END": "ta", "PASSWORD": None}}
    session = answering({"/services": [], "/shoal/volumes": []}, stored)
    usage = {"Volumes": [{"Name": "data", "Labels": {NAMESPACE_LABEL: "shop"}}]}
    monkeypatch.setattr(removal, "query_local_volumes", lambda *_: [("w1", usage)])
    deleted = [] if is_kept else [NodeVolume("data", "w1", 0)]
    assert removal.fetch_project_volumes(session, "shop", (), external=()) == deleted
    # The console's list does not override the stored file, but local files that own the volume do.
    assert removal.fetch_listed_volumes(session, "shop", ["data"]) == deleted
    assert removal.fetch_project_volumes(session, "shop", ["data"], external=())


def test_only_the_confirmed_volumes_are_deleted(monkeypatch) -> None:
    records = [
        {"Name": "data.2", "Claim": {"Slot": 2}},
        {"Name": "anonymous", "Owner": {"ServiceName": "shop_db"}},
        {"Name": "of-a-removed-service", "Owner": {"ServiceName": "shop_old", "Project": "shop"}},
    ]
    names = ("data", "renamed-data", *(record["Name"] for record in records))
    usage = {"Volumes": [{"Name": name, "Labels": {NAMESPACE_LABEL: "shop"}} for name in names]}
    service = {"Spec": {"Name": "shop_db", "TaskTemplate": {"ContainerSpec": {}}}}
    responses = {"/services": [service], "/shoal/volumes": records}
    session = answering(responses)
    monkeypatch.setattr(removal, "query_local_volumes", lambda *_: [("w1", usage)])
    volumes = removal.fetch_listed_volumes(session, "shop", ["data", "of-a-removed-service"])
    assert {volume.name for volume in volumes} == {"data", "of-a-removed-service"}


def test_a_volume_is_external_even_if_no_service_mounts_it(tmp_path) -> None:
    project = project_with(tmp_path, ".", "volumes: {own: {}, data: {external: true, name: p_data}}")
    assert project.external_volumes == ("p_data",)


def test_a_named_volume_is_never_taken_for_an_anonymous_one() -> None:
    home = {"Node": "w1"}
    records = [
        {"Name": "shop_db.1_data", "Home": home, "Owner": {"ServiceName": "shop_db"}},
        {"Name": "adopted", "Home": home, "Owner": {"ServiceName": "shop_db"}},
        {"Name": "shop_db2.1_data", "Home": home, "Owner": {"ServiceName": "shop_db2"}},
        {"Name": "shop_db.backups", "Home": home},
        {"Name": "shop_db.2024_dumps", "Home": home},
    ]
    of_global = f"shop_db.{'n' * 25}_data"
    names = [*(str(record["Name"]) for record in records), of_global, "shop_db.not_sticky"]
    assert filter_anonymous_volumes(names, records, {"shop_db"}) == {"shop_db.1_data", "adopted", of_global}


def test_volume_in_use_is_retried_if_containers_cannot_be_listed() -> None:
    class TeamMember(TwoOfOneName):
        def get(self, *_: object) -> None:
            raise ApiError(403, "permission denied")

        def delete(self, path: str) -> None:
            super().delete(path)
            if len(self.removed) == 1:
                raise ApiError(409, "volume is in use")

    session = TeamMember()
    remove_service_volumes(cast("Session", session), "shop", ["web"], [NodeVolume("cache", "nas", 1)])
    assert (len(session.removed), session.warnings) == (2, [])


def test_no_replica_volume_is_deleted_while_another_is_unreachable() -> None:
    volumes = [NodeVolume("data", "w1", 1), NodeVolume("data.2", "w2", 1)]
    records = [
        {"Name": name, "Home": {"Node": node}, "HasData": True, "Claim": {"ServiceName": "db"}}
        for name, node, *_ in volumes
    ]
    session = cast(
        "Session", SimpleNamespace(is_partial=True, client=SimpleNamespace(list=lambda _: records))
    )
    confirm_data_loss(session, volumes, assume_yes=True)
    with pytest.raises(CliError, match=r"volume forget data\.2"):
        confirm_data_loss(session, volumes[:1], assume_yes=True)


def test_volume_is_described_once_with_its_copies_and_mounted_paths(tmp_path):
    mounts = "['.:/app', './data/db:/db', './conf:/conf:ro', './logs/web:/logs']"
    project = project_with(tmp_path, ".", f"  db: {{image: db, volumes: {mounts}}}")
    volumes = [
        *(NodeVolume("p_folder-.", node, 1, ".") for node in ("m1", "w1")),
        NodeVolume("p_folder-logs", "m1", 2, "./logs"),
        NodeVolume("p_cache", "m1", 3),
    ]
    assert describe_volumes(add_nested_paths(volumes, project)) == (
        "p_folder-. (1B on m1 and 1B on w1, the cluster's only copies of ., including ./data/db), "
        "p_folder-logs (2B on m1, the cluster's only copy of ./logs, including ./logs/web), "
        "p_cache (3B on m1)"
    )
