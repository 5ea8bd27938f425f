"""A client that posts back what it read changes nothing: no template, so no restart."""

import msgspec
import pytest

from manager.controlapi.control import admit
from manager.controlapi.specs.normalize import canonicalize_task_spec, normalize_service_spec
from manager.queries.lifecycle.drift import make_up_to_date_predicate
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.changes import Change, Put
from shoal_common.api.commands import UpdateService
from shoal_common.api.objects import Network, Service, Task
from shoal_common.api.specs import NetworkSpec, ServiceSpec
from testkit.snapshots import apply_changes

POSTED = {
    "Name": "web",
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "nginx",
            "Init": False,
            "DNSConfig": {},
            "Privileges": {},
            "Configs": [{"ConfigID": "c", "Runtime": {}}],
        },
        "Resources": {"Limits": {}, "Reservations": {}},
        "Placement": {},
        "RestartPolicy": {},
        "ForceUpdate": 0,
    },
}


def spec(**more: object) -> ServiceSpec:
    return normalize_service_spec(msgspec.convert({**POSTED, **more}, ServiceSpec))


def test_empty_members_count_as_absent_but_a_runtime_target_and_what_docker_gives_back_stay() -> None:
    template = spec().task_template
    shown = msgspec.to_builtins(template)
    assert (shown["Resources"], shown["Placement"], shown["ContainerSpec"]["DNSConfig"]) == (
        {"Limits": {}, "Reservations": {}},
        {},
        {},
    )
    assert "RestartPolicy" not in shown
    assert template.container_spec is not None
    assert template.container_spec.privileges is None, "members of members too"
    assert template.container_spec.configs[0].runtime is not None
    assert template.container_spec.init is False


def test_what_docker_shows_for_nothing_asked_is_nothing_asked() -> None:
    shown = msgspec.to_builtins(spec())
    shown["TaskTemplate"]["Runtime"] = "container"
    shown["TaskTemplate"]["ContainerSpec"]["Isolation"] = "default"
    again = normalize_service_spec(msgspec.convert(shown, ServiceSpec))
    assert build_task_template(again) == build_task_template(spec())


@pytest.mark.parametrize("owner", ["", "0"])
def test_no_owner_is_root(owner: str) -> None:
    secrets = [
        {"SecretID": "s", "SecretName": "s", "File": {"Name": "s", "UID": owner, "GID": owner, "Mode": 292}}
    ]
    container = canonicalize_task_spec(
        msgspec.convert({"ContainerSpec": {"Image": "nginx", "Secrets": secrets}}, type(spec().task_template))
    ).container_spec
    assert container is not None
    assert container.secrets[0].file is not None
    assert (container.secrets[0].file.uid, container.secrets[0].file.gid) == ("0", "0")


def ports(targets: list[int], mode: str = "ingress") -> dict[str, object]:
    """None of them published on a port of its own: a client may send them in any order."""
    return {"Ports": [{"TargetPort": target, "PublishMode": mode, "Protocol": "tcp"} for target in targets]}


MANY = list(range(80, 93))
SHUFFLED = [*MANY[5:], *MANY[:5]]


def test_a_stack_is_kept_alike_whichever_client_posts_it() -> None:
    assert spec(EndpointSpec=ports(SHUFFLED)) == spec(EndpointSpec=ports(MANY))


def test_a_short_list_of_ports_stays_as_the_client_sent_it() -> None:
    endpoint = spec(EndpointSpec=ports([443, 80])).endpoint_spec
    assert endpoint is not None
    assert [port.target_port for port in endpoint.ports] == [443, 80]


@pytest.mark.parametrize("mode", ["ingress", "host"])
def test_a_service_that_was_kept_in_another_order_restarts_nothing(mode: str) -> None:
    """Versions before this one kept every order. From the first update on, no order is a change."""

    def put(snapshot: Snapshot, *changes: Change) -> Snapshot:
        return apply_changes(snapshot, *changes)

    web = {
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": "nginx"}},
        "Mode": {"Replicated": {"Replicas": 1}},
    }
    kept = msgspec.convert({**web, "EndpointSpec": ports(SHUFFLED, mode)}, ServiceSpec)
    ingress = Network(id="n", spec=NetworkSpec(name="ingress", ingress=True))
    snapshot = put(EMPTY_SNAPSHOT, Put(object=ingress), Put(object=Service(id="s", spec=kept)))
    snapshot = put(
        snapshot,
        Put(
            object=Task(
                id="t", service_id="s", slot=1, template_version=snapshot.services["s"].template_version
            )
        ),
    )
    versions = []
    for order in (MANY, SHUFFLED):
        posted = msgspec.convert({**web, "EndpointSpec": ports(order, mode)}, ServiceSpec)
        command = UpdateService(
            id="s", version=snapshot.services["s"].spec_version, spec=posted, request_id=str(order)
        )
        snapshot = put(snapshot, *admit(snapshot, command).changes)
        assert make_up_to_date_predicate(snapshot)(snapshot.tasks["t"])
        versions.append(snapshot.services["s"].spec_version)
    assert versions[0] == versions[1]
