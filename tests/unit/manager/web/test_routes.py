"""A host name leads to one service: it is refused to others, gets a port on every node, and nodes get all
that they need to answer it.
"""

from base64 import b64encode
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec.structs import replace

from manager.allocator.controller import Allocator
from manager.allocator.plan import plan
from manager.controlapi.control import admit
from manager.controlapi.stacks.handovers import admit_with_handovers, find_handovers
from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.endpoints import build_full_update, build_incremental_update
from manager.loops.leader_loop import StoreDelta
from manager.queries.services.sites import get_allocated_routes
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, UNCHANGED, Snapshot
from manager.web.certificates.plan import find_managed_names
from shoal_common.api.access.accounts import Password
from shoal_common.api.access.teams import PutMember, PutPassword, PutTeam, Team, TeamRole
from shoal_common.api.changes import Change, ChangeSet, PruneDataVersions, Put, Remove
from shoal_common.api.cluster_spec import TRAEFIK_LABELS, WEB_NODES_LABEL, ClusterSpec
from shoal_common.api.commands import (
    ChangeTeams,
    CreateService,
    RemoveSecret,
    RemoveService,
    UnattributedCommand,
    UpdateCluster,
    UpdateService,
)
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ingress.web import (
    CONSOLE_LABEL,
    INGRESS_UNAVAILABLE_PREFIX,
    TRUSTED_PROXIES_LABEL,
    Web,
    WebLogin,
    WebRoute,
    find_forward_auth_port,
)
from shoal_common.api.network.endpoint import EndpointUpdate, ServiceEndpoint
from shoal_common.api.objects import Network, Node, NodeStatus, Secret, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    ContainerSpec,
    EndpointSpec,
    Mount,
    NetworkSpec,
    NodeSpec,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from shoal_common.api.states import Kind, NodeState, TaskState
from testkit.assertions import GoldenTable, mentions, raises_code
from testkit.certificates import Authority
from testkit.snapshots import new_cluster
from tests.remedies.admission import of_service, status

GOLDEN = GoldenTable("ingress_messages")
APP, API = (
    WebRoute(host="app.example.org", port=3000),
    WebRoute(host="app.example.org", path="/api", port=8080),
)


def pem() -> bytes:
    """A key, its CA and its certificate, in an order that people have them in."""
    with TemporaryDirectory() as home:
        authority = Authority(Path(home))
        authority.issue("app")
        return b"".join(Path(home, f"{name}.pem").read_bytes() for name in ("app-key", "ca", "app"))


PEM = pem()


def put(snapshot: Snapshot, *changes: Change) -> Snapshot:
    snapshot, refusal = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=1, changes=changes))
    assert refusal is None, refusal
    return snapshot


def allocated(snapshot: Snapshot) -> Snapshot:
    while changes := plan(snapshot).changes:
        snapshot = put(snapshot, *changes)
    return snapshot


def create(
    service_id: str, *routes: WebRoute, ports: tuple[PortConfig, ...] = (), **options: object
) -> CreateService:
    template = TaskSpec(container_spec=ContainerSpec(image="app"))
    spec = ServiceSpec(
        name=f"name-{service_id}", task_template=template, endpoint_spec=EndpointSpec(ports=ports)
    )
    return CreateService(
        id=service_id, spec=spec, extensions=Extensions(web=Web(routes=routes, **options) if routes else None)
    )


def done(snapshot: Snapshot, *commands: UnattributedCommand) -> Snapshot:
    for command in commands:
        snapshot = allocated(put(snapshot, *admit(snapshot, command).changes))
    return snapshot


def update(service: Service, *routes: WebRoute, **options: object) -> UpdateService:
    web = Web(routes=routes, **options) if routes else None
    return UpdateService(
        request_id=f"r{service.version}",
        id=service.id,
        version=service.version,
        spec=service.spec,
        extensions=Extensions(web=web),
    )


def told(snapshot: Snapshot, node_id: str = "n1") -> EndpointUpdate:
    return build_full_update(EndpointCache(snapshot), node_id)[1]


def endpoint(snapshot: Snapshot, service_id: str) -> ServiceEndpoint:
    return next(one for one in told(snapshot).services if one.service_id == service_id)


SWARM = allocated(
    put(
        EMPTY_SNAPSHOT,
        Put(object=new_cluster()),
        Put(object=Network(id="ing", spec=NetworkSpec(name="ingress", ingress=True))),
        *(
            Put(
                object=Node(
                    id=one,
                    spec=NodeSpec(labels={"edge": edge}),
                    status=NodeStatus(state=NodeState.READY, addr=one),
                    description=NodeDescription(feature_level=FEATURE_LEVEL),
                )
            )
            for one, edge in (("n1", "yes"), ("n2", "no"))
        ),
        Put(object=Secret(id="u", spec=SecretSpec(name="users", data="ann:Größe\r\n\r\nbob:b:c\n".encode()))),
        Put(object=Secret(id="c", spec=SecretSpec(name="pem", data=PEM))),
        Put(object=Secret(id="x", spec=SecretSpec(name="hashed", data=b"ann:$apr1$x$y"))),
    )
)


def test_names_get_ports_that_stay_and_no_user_sees_as_published() -> None:
    snapshot = done(SWARM, create("s1", APP, API), create("s2", WebRoute(host="b.example", port=3000)))
    site = endpoint(snapshot, "s1").web
    assert site is not None
    assert site.routes == (APP, API)
    assert site.ports.keys() == {3000, 8080}
    given = {number for one in ("s1", "s2") for number in endpoint(snapshot, one).web.ports.values()}
    assert len(given) == 3
    assert {(port.published_port, port.host_ip) for port in endpoint(snapshot, "s1").ports} == {
        (one, "127.0.0.1") for one in site.ports.values()
    }
    assert snapshot.services["s1"].endpoint.ports == ()
    later = done(snapshot, update(snapshot.services["s1"], API))
    assert endpoint(later, "s1").web.ports == {8080: site.ports[8080]}
    assert later.services["s1"].template_version == snapshot.services["s1"].template_version, (
        "no task is replaced"
    )


def test_tasks_behind_a_name_are_reached_as_those_behind_a_port() -> None:
    snapshot = done(SWARM, create("s1", APP), create("s2"))
    for service_id, expected in (("s1", (True, (3000,))), ("s2", (False, ()))):
        service = snapshot.services[service_id]
        task = Task(
            id=f"t-{service_id}",
            service_id=service_id,
            template_version=service.template_version,
            slot=1,
            node_id="n1",
        )
        snapshot = put(snapshot, Put(object=replace(task, status=TaskStatus(state=TaskState.ASSIGNED))))
        told_task = build_assigned_task(snapshot, snapshot.tasks[task.id], previous=None, version=1)
        assert (told_task.has_ingress_ports, told_task.listen_ports) == expected


def test_a_port_that_a_user_chooses_is_not_given_to_a_name() -> None:
    named = done(SWARM, create("s2", APP))
    [number] = endpoint(named, "s2").web.ports.values()
    chosen = PortConfig(target_port=80, published_port=number, protocol="tcp", publish_mode="ingress")
    with raises_code(InvalidArgument, "port_conflict", port=number, service="name-s2"):
        admit(named, create("s1", ports=(chosen,)))
    snapshot = done(SWARM, create("s1", ports=(chosen,)), create("s2", APP))
    assert endpoint(snapshot, "s2").web.ports == {3000: number + 1}


def test_the_port_of_a_removed_service_is_not_given_to_the_next_one() -> None:
    """HAProxy may still have connections to its tasks."""
    before = done(SWARM, create("s1", APP))
    after = done(before, RemoveService(id="s1"), create("s2", APP))
    assert endpoint(after, "s2").web.ports != endpoint(before, "s1").web.ports


def test_a_name_belongs_to_one_service() -> None:
    snapshot = done(SWARM, create("s1", APP))
    with raises_code(
        InvalidArgument, "hostname_conflict", hostname="app.example.org", service="name-s1"
    ) as caught:
        admit(snapshot, create("s2", WebRoute(host="b.example", port=1), APP))
    assert mentions(str(caught.value), "--web-rm app.example.org name-s1")
    snapshot = done(snapshot, create("s2", API))
    assert endpoint(snapshot, "s2").web.routes == (API,), "a path below it may lead elsewhere"
    with raises_code(
        InvalidArgument, "hostname_conflict", hostname="app.example.org", service="name-s2"
    ) as caught:
        admit(snapshot, create("s3", replace(API, path="/%61pi")))
    assert mentions(str(caught.value), "app.example.org/api")


def test_who_comes_too_late_waits_for_the_name_and_says_so() -> None:
    """Two requests at once are each admitted by what was there before."""
    late = admit(SWARM, create("s2", APP, API)).changes
    snapshot = allocated(put(done(SWARM, create("s1", APP)), *late))
    assert endpoint(snapshot, "s2").web.routes == (API,)
    [cause] = [
        one for one in of_service(snapshot, snapshot.services["s2"]).causes if one.code == "hostname_conflict"
    ]
    assert mentions(cause.message, "app.example.org", "name-s1")
    snapshot = done(snapshot, RemoveService(id="s1"))
    assert endpoint(snapshot, "s2").web.routes == (APP, API)


@pytest.mark.parametrize(
    ("routes", "options", "code", "details"),
    [
        (
            (replace(APP, host="App.example.org"),),
            {},
            "invalid_value",
            {"field": "Web.Routes", "value": "App.example.org/"},
        ),
        (
            (replace(APP, path="/a/"),),
            {},
            "invalid_value",
            {"field": "Web.Routes", "value": "app.example.org/a/"},
        ),
        ((replace(APP, port=0),), {}, "invalid_value", {"field": "Web.Routes.Port"}),
        ((APP, APP), {}, "duplicate_value", {"field": "Web.Routes"}),
        ((replace(APP, port=0, to="b.example"),), {}, "missing_field", {"field": "Web.Routes.Port"}),
        (
            (
                APP,
                replace(API, port=0, to="app.example.org"),
            ),
            {},
            "invalid_value",
            {"field": "Web.Routes.To"},
        ),
        (
            tuple(replace(APP, host=f"a{one}.example") for one in range(251)),
            {},
            "invalid_value",
            {"field": "Web.Routes", "limit": 250},
        ),
        ((APP,), {"auth": "none"}, "reference_not_found", {"names": ["none"], "option": "web-auth"}),
        ((APP,), {"auth": "pem"}, "invalid_secret_data", {"secret": "pem", "option": "web-auth"}),
        ((APP,), {"auth": "hashed"}, "invalid_secret_data", {"secret": "hashed", "option": "web-auth"}),
        ((APP,), {"cert": "users"}, "invalid_secret_data", {"secret": "users", "option": "web-cert"}),
        ((APP,), {"cert": "pem", "plain": True}, "conflicting_fields", {"fields": ["Web.Plain", "Web.Cert"]}),
    ],
)
def test_what_could_not_be_served_is_refused(
    routes: tuple[WebRoute, ...], options: dict[str, object], code, details
) -> None:
    with raises_code(InvalidArgument, code, **details):
        admit(SWARM, create("s1", *routes, **options))


def test_passwords_reach_nodes_as_digests_and_a_lost_secret_lets_no_one_in() -> None:
    snapshot = done(SWARM, create("s1", APP, auth="users"))
    wanted = [sha256(b"Basic " + b64encode(line.encode())).hexdigest() for line in ("ann:Größe", "bob:b:c")]
    assert endpoint(snapshot, "s1").web.users == tuple(wanted)
    with raises_code(InvalidArgument, "in_use", kind="secret", name="users", users=["name-s1"]):
        admit(snapshot, RemoveSecret(id="u"))
    secret = snapshot.secrets["u"]
    broken = put(
        snapshot, Put(object=replace(secret, spec=replace(secret.spec, data=b"ann")), base=secret.version)
    )
    assert endpoint(broken, "s1").web.users == tuple(wanted), "what cannot be read changes nothing"
    lost = put(broken, PruneDataVersions(kind=Kind.SECRET, id="u", numbers=(1,)))
    assert endpoint(lost, "s1").web.users == ("none",)


def test_only_nodes_that_serve_names_get_certificates() -> None:
    assert told(SWARM).web is None
    snapshot = done(SWARM, create("s1", APP, replace(APP, host="b.example"), cert="pem"))
    answers = told(snapshot).web
    assert answers is not None
    [certificate] = answers.certificates
    assert certificate.names == ("app.example.org", "b.example")
    blocks = PEM.split(b"-----BEGIN ")
    assert certificate.pem.split(b"-----BEGIN ") == [b"", blocks[3], blocks[2], blocks[1]], (
        "the chain begins with its leaf"
    )
    assert "PRIVATE" not in repr(answers)
    secret = Secret(id="c2", spec=SecretSpec(name="pem2", data=pem()))
    both = done(
        put(snapshot, Put(object=secret)), create("s2", API, replace(API, host="b.example"), cert="pem2")
    )
    assert len(told(both).web.certificates) == 1, "services that share their hosts share a certificate"
    with raises_code(InvalidArgument, "invalid_constraint", constraint="edge"):
        admit(
            snapshot,
            UpdateCluster(request_id="r", version=9, spec=ClusterSpec(labels={WEB_NODES_LABEL: "edge"})),
        )
    plane, _ = build_full_update(EndpointCache(snapshot), "n2")
    snapshot = done(
        snapshot,
        UpdateCluster(
            request_id="r", version=9, spec=ClusterSpec(labels={WEB_NODES_LABEL: "node.labels.edge==yes"})
        ),
    )
    assert told(snapshot, "n1").web == answers
    _, later = build_incremental_update(EndpointCache(snapshot), "n2", plane, (), networks_changed=False)
    assert later is not None
    assert later.web is not None
    assert (later.web.enabled, later.web.certificates) == (False, ())


def balancers(value: str) -> UpdateCluster:
    return UpdateCluster(request_id=value, version=9, spec=ClusterSpec(labels={TRUSTED_PROXIES_LABEL: value}))


def test_nodes_learn_which_load_balancers_to_believe() -> None:
    snapshot = done(SWARM, create("s1", APP), balancers("10.0.0.5, 192.0.2.0/24=proxy"))
    assert told(snapshot).web.trusted_proxies == {"10.0.0.5/32": "headers", "192.0.2.0/24": "proxy"}
    for wrong in ("balancer.example.org", "10.0.0.5/24", "10.0.0.5=yes"):
        with raises_code(InvalidArgument, "invalid_value", field="Labels") as caught:
            admit(snapshot, balancers(wrong))
        assert mentions(str(caught.value), TRUSTED_PROXIES_LABEL)


def test_a_load_balancer_that_is_forgotten_opens_what_its_own_address_may_see() -> None:
    snapshot = done(
        SWARM, create("s1", APP, allow=("10.0.0.0/8",)), balancers("10.0.0.5, 192.0.2.0/24=proxy")
    )
    [warning] = admit(snapshot, balancers("")).warnings
    assert mentions(warning, "10.0.0.5/32", "name-s1")
    assert admit(snapshot, balancers("10.0.0.5=proxy")).warnings == ()


def console_at(host: str) -> UpdateCluster:
    return UpdateCluster(request_id=host, version=9, spec=ClusterSpec(labels={CONSOLE_LABEL: host}))


def test_nodes_know_of_acme_before_the_cluster_has_an_account():
    command = console_at("console.example.org")
    assert not told(done(SWARM, command)).web.uses_acme
    spec = ClusterSpec(labels={**command.spec.labels, "io.shoal.acme-email": "ann@example.org"})
    config = told(done(SWARM, UpdateCluster(request_id="acme", version=9, spec=spec))).web
    assert (config.uses_acme, config.thumbprint) == (True, "")


def test_the_console_has_its_host_name_alone() -> None:
    """Every node gets it, in one form, and it has a certificate without any service."""
    snapshot = done(SWARM, console_at("https://Console.Example.org./"))
    assert told(snapshot).web.console == "console.example.org"
    assert find_managed_names(snapshot) == {"console.example.org": ()}
    route = WebRoute(host="console.example.org", path="/api", port=80)
    with raises_code(InvalidArgument, "hostname_reserved", hostname="console.example.org"):
        admit(snapshot, create("s1", route))
    ended = done(snapshot, console_at(""))
    assert told(ended).web is None
    admit(ended, create("s1", route))


def test_the_console_takes_no_name_from_a_service() -> None:
    snapshot = done(SWARM, create("s1", APP))
    with raises_code(
        InvalidArgument, "hostname_conflict", hostname="app.example.org", service="name-s1"
    ) as caught:
        admit(snapshot, console_at("app.example.org"))
    assert mentions(str(caught.value), "--web-rm app.example.org name-s1")
    for wrong in ("*.example.org", "console", "10.0.0.5", "console.example.org/here"):
        with raises_code(InvalidArgument, "invalid_value", field="Labels") as caught:
            admit(snapshot, console_at(wrong))
        GOLDEN.check(f"console hostname {wrong}", str(caught.value))


def test_the_status_says_what_the_console_lacks_with_the_command_to_type() -> None:
    def cures(snapshot: Snapshot) -> list[str]:
        return [
            trouble.remediation.command
            for trouble in status(snapshot, at=1).problems
            if trouble.remediation is not None
        ]

    snapshot = done(SWARM, console_at("console.example.org"))
    account, invitation = (
        "shoal swarm update --acme-email YOU@EXAMPLE.COM",
        "shoal user invite --role admin NAME",
    )
    assert cures(snapshot) == [account, invitation]
    labels = {CONSOLE_LABEL: "console.example.org", "io.shoal.acme-email": "a@example.org"}
    settings = UpdateCluster(request_id="r", version=99, spec=ClusterSpec(labels=labels))
    snapshot = put(snapshot, *admit(snapshot, settings).changes)
    for change in (
        PutTeam(team=Team(name="shop"), is_new=True),
        PutMember(team="shop", user="ann", role=TeamRole.VIEW),
        PutPassword(password=Password(id="p", user="ann", hash="")),
    ):
        snapshot = put(
            snapshot, *admit(snapshot, ChangeTeams(request_id=str(snapshot.version), change=change)).changes
        )
    assert cures(snapshot) == []


def test_no_service_gets_the_consoles_name_by_a_label() -> None:
    """Such a label is not refused: it may stand in another team's file."""
    labels = {name: value.replace("app.", "console.") for name, value in LABELS.items()}
    spec = ServiceSpec(
        name="x", labels=labels, task_template=TaskSpec(container_spec=ContainerSpec(image="x"))
    )
    settings = {CONSOLE_LABEL: "console.example.org", TRAEFIK_LABELS: "true"}
    wanted = UpdateCluster(request_id="r", version=9, spec=ClusterSpec(labels=settings))
    snapshot = done(SWARM, wanted, CreateService(id="s1", spec=spec))
    assert get_allocated_routes(snapshot.services["s1"]) == ()


# -- labels for Traefik --------------------------------------------------------------------------------------
LABELS = {
    "traefik.http.routers.r.rule": "Host(`app.example.org`)",
    "traefik.http.services.r.loadbalancer.server.port": "3000",
}
TRAEFIK = TaskSpec(container_spec=ContainerSpec(image="traefik:v3"))


def with_labels(service_id: str, **more: str) -> CreateService:
    command = create(service_id)
    return replace(command, spec=replace(command.spec, labels={**LABELS, **more}))


def names(snapshot: Snapshot, service_id: str) -> tuple[WebRoute, ...]:
    return get_allocated_routes(snapshot.services[service_id])


def reading(snapshot: Snapshot, value: str = "true") -> Snapshot:
    version = snapshot.cluster.spec_version
    return done(
        snapshot,
        UpdateCluster(
            request_id=f"l{version}", version=version, spec=ClusterSpec(labels={TRAEFIK_LABELS: value})
        ),
    )


SOCKET = Mount(type="bind", source="//var/run/docker.sock", target="/var/run/docker.sock")


@pytest.mark.parametrize(
    ("container", "port", "is_proxy"),
    [
        (ContainerSpec(image="edge", args=("--providers.swarm.endpoint=tcp://socket:2375",)), 8000, True),
        (ContainerSpec(image="edge", mounts=(SOCKET,)), 443, True),
        (ContainerSpec(image="my-traefik", mounts=(SOCKET,)), 8000, True),
        (ContainerSpec(image="traefik/whoami"), 80, False),
        (ContainerSpec(image="portainer", mounts=(SOCKET,)), 9000, False),
    ],
)
def test_traefik_in_an_image_with_another_name_causes_no_warning(container, port, is_proxy) -> None:
    endpoint = EndpointSpec(ports=(PortConfig(target_port=port, published_port=8000),))
    spec = ServiceSpec(name="edge", task_template=TaskSpec(container_spec=container), endpoint_spec=endpoint)
    snapshot = done(SWARM, CreateService(id="t", spec=spec))
    assert bool(admit(snapshot, with_labels("s1")).warnings) is not is_proxy


def test_labels_count_by_a_setting_and_while_no_service_runs_traefik() -> None:
    snapshot = done(SWARM, with_labels("s1"))
    assert names(snapshot, "s1") == ()
    [hint] = admit(SWARM, with_labels("s1")).warnings
    assert "shoal swarm update --traefik-labels" in hint
    snapshot = reading(snapshot)
    assert names(snapshot, "s1") == (APP,)
    ports = (PortConfig(target_port=80, published_port=80), PortConfig(target_port=443, published_port=443))
    traefik = CreateService(
        id="t",
        spec=ServiceSpec(name="traefik", task_template=TRAEFIK, endpoint_spec=EndpointSpec(ports=ports)),
    )
    served = done(snapshot, traefik)
    assert names(served, "s1") == (), "its ports and names are its own"
    assert admit(served, with_labels("s2")).warnings == ()
    assert names(done(served, RemoveService(id="t")), "s1") == (APP,)
    assert names(reading(snapshot, "false"), "s1") == ()


def test_a_name_from_labels_is_freed_by_changing_them() -> None:
    snapshot = done(reading(SWARM), with_labels("s1"))
    with raises_code(
        InvalidArgument, "hostname_conflict", hostname="app.example.org", service="name-s1"
    ) as caught:
        admit(snapshot, create("s2", APP))
    assert mentions(str(caught.value), "Traefik")


def test_what_is_not_understood_is_said_at_once_and_later() -> None:
    snapshot, auth = reading(SWARM), {"traefik.http.routers.r.middlewares": "auth@file"}
    [warning] = admit(snapshot, with_labels("s1", **auth)).warnings
    assert mentions(warning, "name-s1", "traefik.http.routers.r.middlewares", "auth@file")
    snapshot = done(snapshot, with_labels("s1", **auth))
    label = "hostname: cannot apply label traefik.http.routers.r.middlewares: auth@file requires its configuration file"
    assert any(reason.startswith(label) for reason in of_service(snapshot, snapshot.services["s1"]).reasons)


def test_names_of_its_own_open_what_labels_guard_and_that_is_said() -> None:
    snapshot, auth = reading(SWARM), {"traefik.http.routers.r.middlewares": "auth@file"}
    labelled = with_labels("s1", **auth)
    [at_once] = admit(snapshot, replace(labelled, extensions=Extensions(web=Web(routes=(APP,))))).warnings
    snapshot = done(snapshot, labelled)
    [later] = admit(snapshot, update(snapshot.services["s1"], APP)).warnings
    assert at_once == later
    GOLDEN.check("ignored Traefik middleware", later)
    assert admit(snapshot, update(snapshot.services["s1"], APP, auth="users")).warnings == ()
    snapshot = done(snapshot, update(snapshot.services["s1"], APP))
    assert admit(snapshot, update(snapshot.services["s1"], APP)).warnings == ()
    [closed] = admit(snapshot, update(snapshot.services["s1"])).warnings
    GOLDEN.check("hostname blocked by an unknown middleware", closed)


def test_a_router_that_is_left_out_closes_its_path_of_another_service() -> None:
    snapshot = done(reading(SWARM), with_labels("s1"))
    admin = {
        "traefik.http.routers.r.rule": "Host(`app.example.org`) && PathPrefix(`/admin`)",
        "traefik.http.routers.r.middlewares": "auth",
    }
    snapshot = done(snapshot, with_labels("s2", **admin))
    assert (names(snapshot, "s1"), names(snapshot, "s2")) == ((APP,), ())
    assert endpoint(snapshot, "s1").web.routes == (
        APP,
        WebRoute(host="app.example.org", path="/admin", matches="beginning"),
    )
    assert find_managed_names(snapshot).keys() == {"app.example.org"}


def test_a_name_without_labels_does_not_open_what_those_of_another_service_guard() -> None:
    guarded = {
        "traefik.http.routers.r.rule": "Host(`app.example.org`) && PathPrefix(`/admin`)",
        "traefik.http.routers.r.middlewares": "auth",
    }
    below = WebRoute(host="app.example.org", path="/admin", matches="beginning")
    snapshot = done(reading(SWARM), with_labels("s2", **guarded), create("s1", APP))
    assert endpoint(snapshot, "s1").web.routes == (APP, below)
    (note,) = status(snapshot, at=0).notes
    assert note.ids == ("s2",)
    assert mentions(note.reason, "traefik.http.routers.r.middlewares", "auth")
    itself = done(
        snapshot,
        update(snapshot.services["s1"], APP, WebRoute(host="app.example.org", path="/admin", port=3000)),
    )
    assert below not in endpoint(itself, "s1").web.routes, "who names the path itself means it"
    assert endpoint(done(snapshot, RemoveService(id="s2")), "s1").web.routes == (APP,)


LOCKED = {
    "traefik.http.routers.r.rule": "Host(`app.example.org`) && PathPrefix(`/admin`)",
    "traefik.http.routers.r.middlewares": "auth",
    "traefik.http.middlewares.auth.basicauth.users": "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=",
}
"""Labels that ask for a password below the name of another service."""
ADMIN = WebRoute(host="app.example.org", path="/admin", matches="beginning")


def test_a_path_with_a_password_stays_closed_while_traefik_serves_it() -> None:
    snapshot = done(reading(SWARM), create("s1", APP), with_labels("s2", **LOCKED))
    assert [route.address for route in names(snapshot, "s2")] == ["app.example.org/admin"]
    spec = ServiceSpec(name="traefik", task_template=TRAEFIK)
    assert "hostname_blocked" not in [
        cause.code for cause in of_service(snapshot, snapshot.services["s1"]).causes
    ]
    snapshot = done(snapshot, CreateService(id="t", spec=spec))
    assert names(snapshot, "s2") == ()
    assert endpoint(snapshot, "s1").web.routes == (APP, ADMIN)
    said = "hostname: app.example.org/admin is blocked, because Traefik labels restrict access to it. To unblock it, run `shoal service"
    assert any(reason.startswith(said) for reason in of_service(snapshot, snapshot.services["s1"]).reasons)


def test_a_wildcard_leaves_out_hosts_that_labels_guard() -> None:
    wide = WebRoute(host="*.example.org", port=3000)
    unread = {"traefik.http.routers.r.middlewares": "auth@file"}
    snapshot = done(reading(SWARM), create("s1", wide), with_labels("s2", **unread))
    assert endpoint(snapshot, "s1").web.routes == (wide, replace(APP, port=0))


def test_labels_that_guard_a_path_cannot_be_switched_off_before_it_has_another_guard() -> None:
    snapshot = done(reading(SWARM), create("s1", APP), with_labels("s2", **LOCKED))
    with raises_code(InvalidArgument, "route_unprotected", addresses=["app.example.org/admin"]) as caught:
        reading(snapshot, "false")
    assert mentions(str(caught.value), "name-s1")
    own = done(
        snapshot,
        update(snapshot.services["s2"], replace(ADMIN, port=3000, matches="below"), allow=("10.0.0.0/8",)),
    )
    for safe in (own, done(snapshot, RemoveService(id="s2")), done(snapshot, RemoveService(id="s1"))):
        assert reading(safe, "false").settings[TRAEFIK_LABELS] == "false"


def test_a_service_gets_and_loses_a_name_by_the_labels_of_another_one() -> None:
    """The allocator looks at each service that a change of labels concerns."""
    allocator, snapshot = Allocator(), reading(SWARM)

    def after(snapshot: Snapshot, command: CreateService | RemoveService) -> Snapshot:
        changes = admit(snapshot, command).changes
        while changes:
            before, snapshot = snapshot, put(snapshot, *changes)
            allocator.on_change(snapshot, StoreDelta(before, snapshot.changes_since(before) or UNCHANGED))
            changes = tuple(allocator.plan(snapshot, allocator.dequeue(100)).changes)
        return snapshot

    snapshot = after(snapshot, with_labels("s1"))
    assert names(snapshot, "s1") == (APP,)
    snapshot = after(snapshot, with_labels("s2", **{"traefik.http.routers.r.priority": "100"}))
    assert (names(snapshot, "s1"), names(snapshot, "s2")) == ((), (APP,))
    assert names(after(snapshot, RemoveService(id="s2")), "s1") == (APP,)


def test_ports_80_and_443_are_for_names_or_for_a_service() -> None:
    port = PortConfig(target_port=80, published_port=443)
    named = done(SWARM, create("s1", APP))
    with raises_code(InvalidArgument, "port_conflict", port=443, service="name-s1", mode="web"):
        admit(named, create("s2", ports=(port,)))
    published = done(SWARM, create("s2", ports=(port,)))
    with raises_code(InvalidArgument, "port_conflict", port=443):
        admit(published, create("s1", APP))
    restored = replace(create("s1", APP), restore=True)
    [warning] = admit(published, restored).warnings
    assert mentions(warning, "name-s2", 443)
    both = done(published, restored)
    [cause] = [
        one for one in of_service(both, both.services["s1"]).causes if one.code == "ingress_port_conflict"
    ]
    assert mentions(cause.message, "name-s2", 443)
    [(title, reason, _)] = told_of_names(both)
    GOLDEN.check("ingress down on all nodes", title)
    assert mentions(reason, "name-s2", 443)
    done(both, update(both.services["s2"]), update(both.services["s1"], APP, API))


HTTP_PORT = PortConfig(target_port=8000, published_port=80)


def test_first_hostname_is_rejected_together_with_port_80() -> None:
    published = done(SWARM, create("s1", ports=(HTTP_PORT,)))
    unallocated = put(SWARM, *admit(SWARM, create("s1", APP)).changes)
    for snapshot, command in (
        (SWARM, create("s1", APP, ports=(HTTP_PORT,))),
        (published, update(published.services["s1"], APP)),
        (unallocated, create("s2", ports=(HTTP_PORT,))),
    ):
        with pytest.raises(InvalidArgument, match='"80:8000"'):
            admit(snapshot, command)


def test_service_can_exchange_port_80_for_a_hostname_and_back() -> None:
    original = create("s1", ports=(HTTP_PORT,))
    snapshot = done(SWARM, original)
    snapshot = done(snapshot, replace(update(snapshot.services["s1"], APP), spec=create("s1").spec))
    done(snapshot, replace(update(snapshot.services["s1"]), spec=original.spec))


def test_deployment_can_add_a_hostname_before_another_service_releases_port_80() -> None:
    snapshot = done(SWARM, create("s1", ports=(HTTP_PORT,)))
    parts = create("s2", APP), replace(update(snapshot.services["s1"]), spec=create("s1").spec)
    assert not admit_with_handovers(snapshot, parts[0], find_handovers(snapshot, parts), admit).warnings


@pytest.mark.parametrize("mode", ["ingress", "host"])
@pytest.mark.parametrize("order", [1, -1])
def test_deployment_can_replace_its_own_proxy_with_a_hostname_and_back(mode: str, order: int) -> None:
    def deploy(snapshot: Snapshot, *parts: UpdateService) -> Snapshot:
        handovers = find_handovers(snapshot, parts)
        for part in parts[::order]:
            snapshot = put(snapshot, *admit_with_handovers(snapshot, part, handovers, admit).changes)
        return snapshot

    proxy = create("s1", ports=(replace(HTTP_PORT, publish_mode=mode),))
    one_node = put(SWARM, *(Remove(kind=Kind.NODE, id=key) for key in sorted(SWARM.nodes)[1:]))
    old, new = done(one_node, proxy, create("s2")), done(one_node, create("s1"), create("s2", APP))
    deploy(old, replace(update(old.services["s1"]), spec=create("s1").spec), update(old.services["s2"], APP))
    publish = replace(update(new.services["s1"]), spec=proxy.spec)
    deploy(new, publish, update(new.services["s2"]))
    with raises_code(InvalidArgument, "port_conflict"):
        deploy(new, publish, update(new.services["s2"], API))


def test_hostname_can_be_added_before_traefik_is_removed() -> None:
    proxy, template = (
        create("s1", ports=(HTTP_PORT,)),
        TaskSpec(container_spec=ContainerSpec(image="traefik:v3")),
    )
    done(SWARM, replace(proxy, spec=replace(proxy.spec, task_template=template)), create("s2", APP))


# -- nodes that do not answer --------------------------------------------------------------------------------
def saying(snapshot: Snapshot, **said: str) -> Snapshot:
    """A node's proxy says why it does not run."""
    for node_id, text in said.items():
        node = snapshot.nodes[node_id]
        snapshot = put(
            snapshot,
            Put(
                object=replace(
                    node,
                    description=replace(node.description, problems=(f"{INGRESS_UNAVAILABLE_PREFIX}{text}",)),
                ),
                base=node.version,
            ),
        )
    return snapshot


def told_of_names(snapshot: Snapshot) -> list[tuple[str, str, str]]:
    return [
        (one.title, one.reason, one.remediation.command)
        for one in status(snapshot, at=1).problems
        if one.code == "ingress_unavailable"
    ]


def test_nodes_that_do_not_serve_names_are_told_together() -> None:
    missing, taken = "HAProxy is not installed: apt-get install haproxy", "port 80 belongs to nginx: free it"
    snapshot = done(SWARM, create("s1", APP))
    assert told_of_names(saying(SWARM, n1=missing)) == []
    assert told_of_names(snapshot) == []
    [(title, *rest)] = told_of_names(saying(snapshot, n1=taken))
    GOLDEN.check("ingress down on n1", title)
    assert rest == [taken, "shoal doctor"]
    nowhere = saying(snapshot, n1=missing, n2=missing)
    [(title, *rest)] = told_of_names(nowhere)
    GOLDEN.check("ingress down on all nodes", title)
    assert rest == [missing, "apt-get install haproxy"]
    [cause] = [
        one for one in of_service(nowhere, nowhere.services["s1"]).causes if one.code == "ingress_unavailable"
    ]
    assert mentions(cause.message, "n1", 1, missing)
    outdated = "HAProxy 2.2 is too old: Shoal needs 2.4 or newer"
    [(title, *rest)] = told_of_names(saying(snapshot, n1=outdated))
    GOLDEN.check("ingress down on n1", title)
    assert rest == [outdated, "shoal swarm update --web-nodes CONDITION"]
    settings = ClusterSpec(labels={WEB_NODES_LABEL: "node.labels.edge==maybe"})
    chosen = done(snapshot, UpdateCluster(request_id="w", version=9, spec=settings))
    [(title, reason, _)] = told_of_names(chosen)
    GOLDEN.check("ingress down on all nodes", title)
    assert mentions(reason, "--web-nodes node.labels.edge==maybe")


@pytest.mark.parametrize("headers", [{"A: b": "c"}, {"A": "b\r\nC: d"}, {"Content-Length": "1"}])
def test_header_that_would_corrupt_responses_is_rejected(headers) -> None:
    with raises_code(InvalidArgument, "invalid_value", field="Web.Headers"):
        admit(SWARM, create("s1", APP, headers=headers))


@pytest.mark.parametrize(
    ("options", "port", "is_usable"),
    [
        ({"headers": {"A": "b"}}, 0, True),
        ({"strip_prefix": True}, 8080, True),
        ({"strip_prefix": True}, 0, False),
        ({"headers": {"A": "b"}, "allow": ("10.0.0.0/8",)}, 8080, False),
    ],
)
def test_auth_service_may_have_options_that_restrict_nothing(options, port, is_usable) -> None:
    snapshot = done(SWARM, create("s1", API, **options))
    login = WebLogin(service="name-s1" if port else API.host, port=port, path="/api/verify")
    for site in (endpoint(snapshot, "s1").web, snapshot.services["s1"].endpoint.web):
        assert bool(find_forward_auth_port(login, [site])) is is_usable
