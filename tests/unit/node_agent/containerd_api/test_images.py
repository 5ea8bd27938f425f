"""Images on containerd are listed, chosen and shown in Docker's words."""

import pytest

from node_agent.containerd_api.image_views import (
    image_history_to_json,
    image_matches_filters,
    image_summary_to_json,
    image_to_json,
    matches_reference_pattern,
)
from node_agent.containerd_api.images import check_image_not_in_use
from node_agent.containerd_api.import_changes import parse_import_changes
from node_agent.containerd_api.progress import PULL_STATUSES, LayerProgressFormatter
from node_agent.docker_api.http.filters import Filters
from shoal_common.api.errors import Conflict, InvalidArgument
from shoal_common.api.specs import SECOND
from testkit.assertions import raises_code
from worker.engines.containerd.details import ContainerDetails
from worker.engines.containerd.image_commands import ImageDetails
from worker.engines.containerd.manifests import ImageContent
from worker.engines.containerd.messages import Descriptor, Progress
from worker.engines.docker.versions import MAX_API_VERSION, ApiVersion
from worker.interfaces import ContainerState

ID = "sha256:" + "ab" * 32
NOON = "2026-01-01T12:00:00Z"
CONTENT = ImageContent(
    id=ID,
    metadata_digests=(ID, "config"),
    config={"Labels": {"a": "b"}},
    layers=(Descriptor(digest="l", size=10),),
    diff_ids=("d",),
    created=NOON,
)
WEB = ImageDetails(
    id=ID,
    names=("docker.io/library/web:1", "ghcr.io/x/web:2"),
    target=Descriptor(digest=ID),
    content=CONTENT,
    unpacked_size=30,
)
NAMELESS = ImageDetails(id=ID, target=Descriptor(digest=ID), content=CONTENT)


def test_a_row_has_all_names_and_what_the_disk_holds() -> None:
    shown = image_summary_to_json(WEB, container_count=2, api_version=MAX_API_VERSION)
    assert shown["RepoTags"] == ["web:1", "ghcr.io/x/web:2"]
    assert shown["RepoDigests"] == [f"ghcr.io/x/web@{ID}", f"web@{ID}"]
    assert (shown["Size"], shown["Containers"]) == (40, 2)


def test_old_clients_want_a_name_for_what_has_none() -> None:
    assert image_summary_to_json(NAMELESS, container_count=0, api_version=ApiVersion(1, 42))["RepoTags"] == [
        "<none>:<none>"
    ]
    assert image_summary_to_json(NAMELESS, container_count=0, api_version=MAX_API_VERSION)["RepoTags"] == []


@pytest.mark.parametrize(
    ("pattern", "name", "meant"),
    [
        ("web", "web:1", True),
        ("web:2", "web:1", False),
        ("we*", "web:1", True),
        ("*", "ghcr.io/x/web:2", False),
        ("*/*/web", "ghcr.io/x/web:2", True),
        ("w[a-e]b:?", "web:1", True),
        ("127.0.0.1:5000/app", "127.0.0.1:5000/app:1", True),
    ],
)
def test_references_are_compared_as_by_docker(pattern: str, name: str, meant: bool) -> None:
    assert matches_reference_pattern(pattern, name) is meant


def test_a_pattern_that_cannot_be_read_is_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"web\[z-a\]"):
        matches_reference_pattern("web[z-a]", "web:1")


def test_images_are_chosen_by_filters() -> None:
    assert image_matches_filters(WEB, Filters({"label": ["a=b"], "reference": ["web"]}))
    assert not image_matches_filters(WEB, Filters({"dangling": ["true"]}))
    assert image_matches_filters(NAMELESS, Filters({"dangling": ["true"]}))
    assert not image_matches_filters(WEB, Filters(), before=0)


def test_history_has_the_size_of_each_layer_and_nothing_for_steps_without_one() -> None:
    steps = [
        {"created": NOON, "created_by": "COPY"},
        {"created": NOON, "created_by": "CMD", "empty_layer": True},
    ]
    last, first = image_history_to_json(WEB, {"history": steps}, [7])
    assert (last["Id"], last["Size"], last["CreatedBy"]) == (ID, 0, "CMD")
    assert (first["Id"], first["Size"], first["Created"]) == (
        "<missing>",
        7,
        1_767_268_800 * SECOND // SECOND,
    )


def test_an_image_whose_content_is_for_others_can_be_looked_at() -> None:
    assert image_to_json(ImageDetails(id=ID), {}, api_version=MAX_API_VERSION)["RootFS"] == {
        "Type": "layers",
        "Layers": [],
    }


def test_an_image_that_runs_is_not_removed_by_its_id() -> None:
    runs = ContainerDetails(state=ContainerState(id="c" * 64, running=True), spec={}, image="web:1")
    ended = ContainerDetails(state=ContainerState(id="e" * 64), spec={}, image="web:1")
    with pytest.raises(
        Conflict, match=r"cannot be forced\) - image is being used by running container cccccccccccc"
    ):
        check_image_not_in_use(WEB, "", [ended, runs], is_forced=True)
    check_image_not_in_use(WEB, "", [ended], is_forced=True)
    with pytest.raises(Conflict, match=r'unable to remove repository reference "web:1" \(must force\)'):
        check_image_not_in_use(WEB, "docker.io/library/web:1", [runs], is_forced=False)


def test_a_layer_says_each_thing_once_and_ends_pulled() -> None:
    lines, name = LayerProgressFormatter(PULL_STATUSES), f"layer-{ID}"
    heard = [
        lines.format_line(Progress(event=event, name=name, done=done, total=9))
        for event, done in (
            ("waiting", 0),
            ("waiting", 0),
            ("downloading", 3),
            ("downloading", 9),
            ("complete", 9),
        )
    ]
    assert [line and line["status"] for line in heard] == [
        "Pulling fs layer",
        None,
        "Downloading",
        "Downloading",
        "Download complete",
    ]
    assert lines.format_line(Progress(event="complete", name=f"config-{ID}")) is None
    assert lines.final_lines() == [{"status": "Pull complete", "progressDetail": {}, "id": "abababababab"}]


@pytest.mark.parametrize(
    ("changes", "config"),
    [
        (["ENV PATH=/bin", 'env A="b c" D=e'], {"Env": ["PATH=/bin", "A=b c", "D=e"]}),
        (["ENV A b  c"], {"Env": ["A=b  c"]}),
        (['CMD ["sh", "-c", "x"]'], {"Cmd": ["sh", "-c", "x"]}),
        (["ENTRYPOINT run it"], {"Entrypoint": ["/bin/sh", "-c", "run it"]}),
        (
            ["EXPOSE 80 53/udp", "VOLUME /a"],
            {"ExposedPorts": {"80/tcp": {}, "53/udp": {}}, "Volumes": {"/a": {}}},
        ),
        (["WORKDIR /srv", "WORKDIR app", "USER app"], {"WorkingDir": "/srv/app", "User": "app"}),
        (["LABEL a=b", "STOPSIGNAL INT"], {"Labels": {"a": "b"}, "StopSignal": "INT"}),
    ],
)
def test_lines_of_a_dockerfile_describe_an_import(changes: list[str], config: dict[str, object]) -> None:
    assert parse_import_changes(changes) == config


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ("RUN x", "unsupported_instruction"),
        ("ENV", "missing_instruction_argument"),
        ("ENV A", "missing_instruction_value"),
        ("ENV A=1 B", "invalid_value"),
    ],
)
def test_a_line_that_means_nothing_is_refused(change: str, code: str) -> None:
    with raises_code(InvalidArgument, code):
        parse_import_changes([change])
