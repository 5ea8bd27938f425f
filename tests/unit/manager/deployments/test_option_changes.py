"""An edited pre-start hook runs, and an automatic rollback keeps access rules."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.web.kept_access import keep_access_rules
from manager.web.routes import get_requested_web
from manager.web.traefik.labels import translate_labels
from shoal_common.api.cluster_spec import TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.commands import CreateNetwork, CreateSecret, Renewal, RollbackStack, UpdateSecret
from shoal_common.api.ingress.web import Web, WebLogin, WebRoute
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    EndpointSpec,
    NetworkSpec,
    PortConfig,
    SecretSpec,
    UpdateConfig,
)
from tests.unit.manager.deployments.rig import service, with_rig

PORT = EndpointSpec(ports=(PortConfig(protocol="tcp", target_port=80, published_port=8080),))
SITE = Web(routes=(WebRoute(host="a.test", port=80),))
LOGIN = WebLogin(service="shop_login", port=80)
PASSWORDS = SecretSpec(name="shop_users", labels={STACK_LABEL: "shop"}, data=b"ann:old")


def list_task_ids(rig):
    return {task.id for task in rig.snapshot.tasks_of(rig.get("web").id).values() if task.is_desired}


async def deploy_hook(rig, command, image="exit"):
    await rig.deploy(service("web", pre_start=(Hook(image=image, command=(command,)),) if command else ()))
    await sleep(20)


@with_rig
async def test_edited_hook_runs_once_and_not_for_restarts_or_rollbacks(rig):
    for command, runs in (("one", 1), ("two", 2), ("two", 2), ("one", 3), ("rollback", 3), ("", 3)):
        if command == "rollback":
            await rig.execute(RollbackStack(request_id="r", name="shop"))
            await sleep(20)
        else:
            await deploy_hook(rig, command)
        assert (rig.states[-1], rig.get("web.pre-start").job_iteration) == ("successful", runs)
        await rig.execute(rig.build_restart("web"))
        await sleep(20)
        assert rig.get("web.pre-start").job_iteration == runs


@pytest.mark.parametrize("case", ["rollback", "", "corrected"])
@with_rig
async def test_edited_hook_that_fails_leaves_the_tasks_alone(rig, case):
    await deploy_hook(rig, "one")
    tasks = list_task_ids(rig)
    await deploy_hook(rig, "two", "crash")
    assert (rig.deployment.code, list_task_ids(rig)) == ("pre_start_failed", tasks)
    if case == "rollback":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
        await sleep(20)
    else:
        await deploy_hook(rig, case)
    assert (rig.states[-1], list_task_ids(rig) == tasks) == ("successful", case != "corrected")


@pytest.mark.parametrize("case", ["service", "stack", "manual"])
@with_rig
async def test_only_a_manual_rollback_removes_access_rules(rig, case):
    await rig.execute(
        CreateNetwork(id="in", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    config = UpdateConfig(parallelism=1, failure_action="rollback" if case == "service" else "pause")
    public = Web(routes=(WebRoute(host="a.test", port=80),), plain=True)
    private, label = (
        replace(public, allow=("10.0.0.0/8",), rate_limit="5/s"),
        "traefik.http.routers.a.middlewares",
    )
    await rig.deploy(service("web", web=public, endpoint_spec=PORT, update_config=config))
    await sleep(20)
    rules = {"web": private, "publish_on": {"8080/tcp": "127.0.0.1"}, "labels": {label: "login"}}
    release = service("web", "crash", endpoint_spec=PORT, update_config=config, **rules)
    await rig.deploy(release, rollback_on_failure=case == "stack")
    await sleep(30)
    if case == "manual":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    await sleep(30)
    web = rig.get("web")
    assert rig.serving("web") == ["v1"]
    assert (web.extensions.web, web.endpoint.ports[0].host_ip, label in web.spec.labels) == (
        (public, "", False) if case == "manual" else (private, "127.0.0.1", True)
    )


async def prepare_ingress(rig):
    await rig.execute(
        CreateNetwork(id="in", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    await rig.execute(CreateSecret(id="users", spec=PASSWORDS))


@pytest.mark.parametrize("case", ["native", "traefik", "native to traefik"])
@with_rig
async def test_automatic_stack_rollback_keeps_a_new_login_service(rig, case):
    public, private = {"web": SITE}, {"web": replace(SITE, login=LOGIN)}
    if case != "native":
        await rig.put(rig.snapshot.cluster, spec=ClusterSpec(labels={TRAEFIK_LABELS: "true"}))
        router = {
            "traefik.enable": "true",
            "traefik.http.routers.a.rule": "Host(`a.test`)",
            "traefik.http.services.a.loadbalancer.server.port": "80",
        }
        middleware = {
            "traefik.http.routers.a.middlewares": "sso",
            "traefik.http.middlewares.sso.forwardauth.address": "http://login:80/",
        }
        public = {"labels": router} if case == "traefik" else public
        private = {"labels": router | middleware}
    await prepare_ingress(rig)
    await rig.deploy(service("web", **public))
    await sleep(20)
    portal = Web(routes=(WebRoute(host="login.test", port=80),))
    await rig.deploy(
        service("sessions"),
        service("login", web=portal, depends_on=(Dependency(service="shop_sessions"),)),
        service("unrelated"),
        service("web", "crash", **private),
        rollback_on_failure=True,
    )
    await sleep(60)
    assert rig.states == ["successful", "failed", "successful"]
    (route,) = get_requested_web(rig.snapshot, rig.get("web")).routes
    assert route.rules.login.service == "shop_login"
    assert [rig.serving(name) for name in ("web", "login", "sessions")] == [["v1"]] * 3
    assert rig.get("unrelated") is None


def route_labels(name, host="a.test", middleware=""):
    return {
        "traefik.enable": "true",
        f"traefik.http.routers.{name}.rule": f"Host(`{host}`)",
        f"traefik.http.routers.{name}.service": name,
        f"traefik.http.services.{name}.loadbalancer.server.port": "80",
    } | ({f"traefik.http.routers.{name}.middlewares": middleware} if middleware else {})


ZIP = {"traefik.http.middlewares.new.compress": "true"}
SSO = {"traefik.http.middlewares.new.forwardauth.address": "https://login.test/"}
USER = route_labels("a", middleware="new@docker")


@pytest.mark.parametrize(
    "case",
    [
        {"web": USER, "old": ZIP},
        {"web": USER, "added": ZIP},
        {"web": USER | SSO, "added": route_labels("login", "login.test")},
        {"web": USER, "added": SSO, "login": route_labels("login", "login.test")},
        {"web": route_labels("renamed", middleware="new") | ZIP},
    ],
)
@with_rig
async def test_automatic_rollback_keeps_what_a_kept_router_needs(rig, case):
    await rig.put(rig.snapshot.cluster, spec=ClusterSpec(labels={TRAEFIK_LABELS: "true"}))
    await prepare_ingress(rig)
    await rig.deploy(service("web", labels=route_labels("a")), service("old"))
    await sleep(20)
    release = [service(name, "crash" if name == "web" else "v2", labels=case[name]) for name in case]
    await rig.deploy(*release, service("unrelated"), rollback_on_failure=True)
    await sleep(60)
    assert rig.states == ["successful", "failed", "successful"]
    (route,) = get_requested_web(rig.snapshot, rig.get("web")).routes
    assert (route.port, rig.serving("web"), rig.serving("old")) == (80, ["v1"], ["v1"])
    assert all(map(rig.serving, case))
    assert rig.get("unrelated") is None


@pytest.mark.parametrize("case", ["automatic", "manual"])
@with_rig
async def test_only_a_manual_rollback_restores_a_password(rig, case):
    await prepare_ingress(rig)
    web = replace(SITE, auth=PASSWORDS.name)
    # A revision records only the secrets that its tasks mount.
    mount = SecretReference(secret_id="users", secret_name=PASSWORDS.name, file=FileTarget(name="users"))
    old, new = (ContainerSpec(image=image, secrets=(mount,)) for image in ("v1", "crash"))
    await rig.deploy(service("web", container=old, web=web))
    await sleep(20)
    rotation = UpdateSecret(
        request_id="rotation",
        id="users",
        version=rig.snapshot.secrets["users"].version,
        spec=replace(PASSWORDS, data=b"ann:new"),
        renewal=Renewal(),
    )
    await rig.deploy(
        service("web", container=new, web=web), parts=[rotation], rollback_on_failure=case != "manual"
    )
    await sleep(30)
    if case == "manual":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    await sleep(30)
    assert rig.serving("web") == ["v1"]
    assert rig.snapshot.secrets["users"].spec.data == (b"ann:old" if case == "manual" else b"ann:new")


@pytest.mark.parametrize("case", ["stack to login", "stack to password", "service to login"])
@with_rig
async def test_automatic_rollback_keeps_only_the_new_way_to_sign_in(rig, case):
    await prepare_ingress(rig)
    old, new = replace(SITE, auth=PASSWORDS.name), replace(SITE, login=LOGIN)
    if case.endswith("password"):
        old, new = new, old
    is_stack = case.startswith("stack")
    config = UpdateConfig(parallelism=1, failure_action="pause" if is_stack else "rollback")
    await rig.deploy(service("web", web=old, update_config=config))
    await sleep(20)
    await rig.deploy(service("web", "crash", web=new, update_config=config), rollback_on_failure=is_stack)
    await sleep(60)
    assert (rig.image("web"), rig.get("web").extensions.web) == ("v1", new)


OFFICE = {"traefik.http.middlewares.office.ipallowlist.sourcerange": "10.0.0.0/8"}
PREFIX = {"traefik.http.middlewares.new.addPrefix.prefix": "/app"}


async def compute_rollback(rig, old, new):
    await prepare_ingress(rig)
    await rig.deploy(service("web", **old))
    before = rig.get("web")
    await rig.deploy(service("web", "v2", **new))
    return keep_access_rules(before.spec, before.extensions, rig.get("web"))


@pytest.mark.parametrize(
    "case",
    [
        (route_labels("a"), USER | PREFIX),
        (route_labels("a", middleware="office") | OFFICE, USER | ZIP),
        (route_labels("a", middleware="auth@file,zip@file"), route_labels("a", middleware="zip@file")),
        (route_labels("a", middleware="office") | OFFICE, route_labels("a", middleware="zip@file")),
        (route_labels("a", middleware="auth@file"), route_labels("b", middleware="zip@file")),
    ],
)
@with_rig
async def test_automatic_rollback_restores_routers_that_gained_no_restriction(rig, case):
    old, new = case
    spec, _ = await compute_rollback(rig, {"labels": old}, {"labels": new})
    key = "traefik.http.routers.a.middlewares"
    assert old.items() <= spec.labels.items()
    assert spec.labels.get(key) == old.get(key)


@pytest.mark.parametrize("case", [route_labels("b", "b.test"), route_labels("renamed", "b.test")])
@with_rig
async def test_automatic_rollback_restores_one_guard_and_keeps_another(rig, case):
    vpn = {"traefik.http.middlewares.vpn.ipallowlist.sourcerange": "10.8.0.0/16"}
    old = route_labels("a", middleware="office") | OFFICE | case
    new = route_labels("a") | route_labels("b", "b.test", middleware="vpn") | vpn
    spec, _ = await compute_rollback(rig, {"labels": old}, {"labels": new})
    result = translate_labels(spec.labels)
    assert {route.host for route in result.web.routes} == {"a.test", "b.test"}
    assert sorted(spec.labels[key] for key in result.access_control_labels) == ["office", "vpn"]


@pytest.mark.parametrize("case", [("a", route_labels("admin", "admin.test")), ("renamed", {})])
@with_rig
async def test_kept_router_leads_to_the_port_of_the_restored_version(rig, case):
    name, others = case
    new = route_labels(name, middleware="office") | OFFICE | others
    moved = new | {f"traefik.http.services.{name}.loadbalancer.server.port": "8080"}
    spec, _ = await compute_rollback(rig, {"labels": route_labels("a")}, {"labels": moved})
    expected = route_labels("a", middleware="office") | OFFICE
    assert {key: value for key, value in spec.labels.items() if key.startswith("traefik.")} == expected


@pytest.mark.parametrize("case", ["widened", "narrowed"])
@with_rig
async def test_automatic_rollback_keeps_the_narrower_allowlist_and_address(rig, case):
    narrow, wide = (
        {"web": replace(SITE, allow=allow), "publish_on": {"8080/tcp": address}, "endpoint_spec": PORT}
        for allow, address in ((("10.0.0.0/8",), "127.0.0.1"), (("::/0", "0.0.0.0/0"), "192.0.2.1"))
    )
    _, kept = await compute_rollback(rig, *((narrow, wide) if case == "widened" else (wide, narrow)))
    assert (kept.web, kept.publish_on) == (narrow["web"], narrow["publish_on"])


@pytest.mark.parametrize("case", ["a", "renamed"])
@with_rig
async def test_automatic_rollback_keeps_a_guard_that_replaced_another(rig, case):
    new = route_labels(case, middleware="office") | OFFICE
    spec, _ = await compute_rollback(
        rig, {"labels": route_labels("a", middleware="auth@file")}, {"labels": new}
    )
    assert translate_labels(spec.labels).web == translate_labels(new).web


@pytest.mark.parametrize("case", ["", "auth@file"])
@with_rig
async def test_automatic_rollback_keeps_the_narrower_traefik_allowlist(rig, case):
    (key,) = OFFICE
    old = route_labels("a", middleware="office") | route_labels("b", "b.test", case) | OFFICE
    await prepare_ingress(rig)
    await rig.deploy(service("web", labels=old))
    before = rig.get("web")
    for ranges, expected in (("0.0.0.0/0", OFFICE[key]), ("10.8.0.0/16", "10.8.0.0/16")):
        new = route_labels("a", middleware="office") | route_labels("b", "b.test") | {key: ranges}
        await rig.deploy(service("web", "v2", labels=new))
        spec, _ = keep_access_rules(before.spec, before.extensions, rig.get("web"))
        assert spec.labels[key] == expected


@pytest.mark.parametrize("case", ["true", "false"])
@with_rig
async def test_automatic_rollback_keeps_the_guard_that_a_removed_route_activated(rig, case):
    await rig.put(rig.snapshot.cluster, spec=ClusterSpec(labels={TRAEFIK_LABELS: case}))
    await prepare_ingress(rig)
    labels = route_labels("a", middleware="office") | OFFICE
    await rig.deploy(service("web", web=SITE, labels=labels))
    await sleep(20)
    await rig.deploy(service("web", "crash", labels=labels), rollback_on_failure=True)
    await sleep(60)
    (route,) = get_requested_web(rig.snapshot, rig.get("web")).routes
    assert (rig.serving("web"), route.port, bool(route.rules)) == (["v1"], 80, case == "true")
