"""Replacing Traefik keeps the authentication and the exposure that its static configuration specifies."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.queries.services.sites import get_allocated_routes
from manager.web.traefik.constraints import matches_constraints
from manager.web.traefik_takeover import check_settings_readable
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import TRAEFIK_LABELS
from shoal_common.api.commands import CreateService, RemoveService, UpdateCluster, UpdateService
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.objects import Config
from shoal_common.api.secret_references import ConfigReference, FileTarget
from shoal_common.api.specs import (
    ConfigSpec,
    ContainerSpec,
    EndpointSpec,
    Mount,
    PortConfig,
    ReplicatedMode,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
)
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.web.test_routes import SWARM, done, put

STAFF = {"traefik.http.middlewares.staff.basicauth.users": "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g="}
PASSWORD, HIDE = "--entrypoints.web.http.middlewares=staff@swarm", "--providers.swarm.exposedByDefault=false"
FILES = {
    "yml": b"entryPoints: {web: {http: {middlewares: [staff@swarm]}}}\nproviders: {swarm: {exposedByDefault: no}}",
    "toml": b'entryPoints.web.http.middlewares = ["staff@swarm"]\n[providers.swarm]\nexposedByDefault = false',
    "broken": b"{",
}
CLUSTER = put(
    SWARM, *(Put(object=Config(id=key, spec=ConfigSpec(name=key, data=FILES[key]))) for key in FILES)
)


def mount_config(name, path):
    return (ConfigReference(config_id=name, config_name=name, file=FileTarget(name=path)),)


def bind(path):
    return (Mount(type="bind", source=path, target=path),)


def traefik(name="proxy", *, image="traefik:v3", port=80, **container):
    template = TaskSpec(container_spec=ContainerSpec(image=image, **container))
    ports = EndpointSpec(ports=(PortConfig(published_port=port, target_port=80),))
    spec = ServiceSpec(name=name, labels=STAFF, task_template=template, endpoint_spec=ports)
    return CreateService(id=name, spec=spec)


def site(name, labels=None, **router):
    labels = {
        f"traefik.http.routers.{name}.rule": f"Host(`{name}.test`)",
        f"traefik.http.services.{name}.loadbalancer.server.port": "80",
        **{f"traefik.http.routers.{name}.{option}": value for option, value in router.items()},
        **({"traefik.enable": "true"} if labels is None else labels),
    }
    template = TaskSpec(container_spec=ContainerSpec(image="app"))
    return CreateService(id=name, spec=ServiceSpec(name=name, labels=labels, task_template=template))


def enable(snapshot):
    spec = replace(snapshot.cluster.spec, labels={**snapshot.settings, TRAEFIK_LABELS: "true"})
    return done(snapshot, UpdateCluster(request_id="on", version=snapshot.cluster.version, spec=spec))


def remove(snapshot, name="proxy"):
    return done(snapshot, RemoveService(id=name))


def stop(snapshot):
    proxy = snapshot.services["proxy"]
    mode = ServiceMode(replicated=ReplicatedMode(replicas=0))
    spec = replace(proxy.spec, mode=mode)
    return done(snapshot, UpdateService(request_id="stop", id="proxy", version=proxy.version, spec=spec))


def get_status(snapshot, name):
    """Return what a visitor without a password gets."""
    routes = [route for route in get_allocated_routes(snapshot.services[name]) if route.port]
    return 404 if not routes else 401 if routes[0].rules and routes[0].rules.users else 200


@pytest.mark.parametrize(
    "replace_traefik",
    [
        lambda snapshot: remove(enable(snapshot)),
        lambda snapshot: enable(remove(snapshot)),
        lambda snapshot: stop(enable(snapshot)),
        lambda snapshot: remove(stop(enable(snapshot))),
    ],
)
@pytest.mark.parametrize(
    "container",
    [
        {"args": (PASSWORD, HIDE)},
        {"args": (PASSWORD, HIDE), "image": "example/edge"},
        {"command": ("traefik", "--entryPoints.web.http.middlewares[0]", "staff@swarm", HIDE)},
        {"args": ("sh", "-c", f"exec traefik \\\n  '{PASSWORD}' {HIDE}")},
        {
            "env": (
                "TRAEFIK_ENTRYPOINTS_WEB_HTTP_MIDDLEWARES=staff",
                "TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT=0",
            )
        },
        {"configs": mount_config("yml", "/etc/traefik/traefik.yml")},
        {"configs": mount_config("toml", "static.toml"), "args": ("--configFile=/static.toml",)},
    ],
)
def test_settings_outlive_traefik_wherever_its_spec_has_them(container, replace_traefik):
    snapshot = done(CLUSTER, traefik(**container), site("wiki"), site("hidden", {}))
    check_settings_readable(snapshot, {TRAEFIK_LABELS: "true"})
    snapshot = done(replace_traefik(snapshot), site("later"))
    assert [get_status(snapshot, name) for name in ("wiki", "hidden", "later")] == [401, 404, 401]
    assert any(mentions(note.reason, "exposedByDefault") for note in status(snapshot, at=1).notes)


SECURE = "--entrypoints.websecure.http.middlewares=staff"
REDIRECT = "--entrypoints.web.http.redirections.entrypoint.to=websecure"


@pytest.mark.parametrize(
    ("args", "router", "expected"),
    [
        ((), {}, 200),
        ((), {"middlewares": "staff@docker"}, 401),
        ((PASSWORD,), {"middlewares": "staff"}, 401),
        ((PASSWORD, "--entrypoints.websecure.address=:443"), {}, 401),
        ((PASSWORD, "--entrypoints.websecure.address=:443"), {"entrypoints": "websecure"}, 200),
        ((SECURE, REDIRECT), {"entrypoints": "web"}, 401),
        ((SECURE, REDIRECT), {"entrypoints": "web,websecure"}, 401),
        (("--entrypoints.public.http.middlewares=staff",), {}, 401),
        (("--entrypoints.vpn.http.middlewares=staff", "--entrypoints.web.address=:80"), {}, 200),
        (("--entrypoints.vpn.asDefault", "--entrypoints.web.address=:80"), {}, 404),
        (("--entrypoints.web.address=10.8.0.1:80",), {}, 404),
        (("--entrypoints.websecure.http.tls.options=mutual@file",), {}, 404),
        (("--entrypoints.web.http.middlewares=sso@file",), {}, 404),
        (("--providers.swarm.exposedByDefault",), {}, 200),
        (("--providers.swarm.constraints=Label(`traefik.enable`, `true`)",), {}, 200),
        (("--providers.swarm.constraints=Label(`tier`, `public`)",), {}, 404),
        (("--providers.swarm.constraints=Tag(`public`)",), {}, 404),
    ],
)
def test_a_router_gets_the_rules_of_its_entry_points_and_provider(args, router, expected):
    snapshot = enable(done(CLUSTER, traefik(args=args), site("wiki", **router)))
    warnings = admit(snapshot, RemoveService(id="proxy")).warnings
    assert any(mentions(warning, "wiki") for warning in warnings) == (expected == 404)
    assert get_status(remove(snapshot), "wiki") == expected


@pytest.mark.parametrize("order", [("proxy", "internal"), ("internal", "proxy")])
def test_an_internal_traefik_does_not_replace_the_public_one(order):
    snapshot = enable(done(CLUSTER, traefik(args=(PASSWORD,)), traefik("internal", port=8080), site("wiki")))
    for name in order:
        snapshot = remove(snapshot, name)
    assert get_status(snapshot, "wiki") == 401


@pytest.mark.parametrize(
    "container",
    [
        {"mounts": bind("/etc/traefik/traefik.yml")},
        {"mounts": bind("/etc/traefik"), "args": (HIDE,)},
        {"mounts": bind("/traefik.toml")},
        {"args": ("--configfile", "/in/image.yml")},
        {"configs": mount_config("broken", "/traefik.yml")},
        {"mounts": bind("/var/run/docker.sock")},
    ],
)
def test_settings_that_cannot_be_read_need_a_confirmation(container):
    snapshot = done(CLUSTER, traefik(**container), site("wiki"))
    for state in (snapshot, remove(snapshot)):
        with raises_code(FailedPrecondition, "traefik_settings_unreadable"):
            check_settings_readable(state, {TRAEFIK_LABELS: "true"})
    (warning,) = admit(enable(snapshot), RemoveService(id="proxy")).warnings
    assert mentions(warning, "proxy", "exposedByDefault")


def test_other_mounts_need_no_confirmation():
    mounts = (*bind("/var/run/docker.sock"), *bind("/etc/traefik/dynamic"), *bind("/letsencrypt"))
    check_settings_readable(done(CLUSTER, traefik(args=(HIDE,), mounts=mounts)), {TRAEFIK_LABELS: "true"})


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ('Label("a", "1")', True),
        ("!Label(`a`,`1`)", False),
        ("Label(`a`,`1`) || Label(`a`,`2`) && Label(`b`,`2`)", True),
        ("(Label(`a`,`1`) || Label(`a`,`2`)) && Label(`b`,`2`)", False),
        ("LabelRegex(`b`, `^pub.+`) && !LabelRegex(`c`, `.*`)", True),
    ],
)
def test_constraints(expression, expected):
    assert matches_constraints(expression, {"a": "1", "b": "public"}) is expected


@pytest.mark.parametrize(
    "expression", ["(", "!" * 5000, "(Label(`a`,`1`)", "Label(`a`,`1`))", "LabelRegex(`a`,`(`)"]
)
def test_invalid_constraints(expression):
    with pytest.raises(ValueError, match="unsupported"):
        matches_constraints(expression, {"a": "1"})
