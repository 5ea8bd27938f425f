"""Access rules during generated releases, rollbacks and elections.

The oracle is a table of who may visit what. It is compared with the maps that a node would give its proxy.
"""

from asyncio import sleep
from ipaddress import ip_address, ip_network
from itertools import product
from random import Random
from typing import NamedTuple
from urllib.parse import parse_qs

import pytest
from msgspec.structs import replace

from manager.controlapi.services.services import update
from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.service_endpoints import build_service_endpoint
from manager.secrets.web_secrets import parse_basic_auth
from shoal_common.api.cluster_spec import TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.commands import CreateNetwork, CreateSecret, RemoveSecret, RollbackStack
from shoal_common.api.errors import ShoalError
from shoal_common.api.ingress.web import Web, WebLogin, WebProxyConfig, WebRoute
from shoal_common.api.specs import EndpointSpec, NetworkSpec, PortConfig, SecretSpec, UpdateConfig
from tests.unit.manager.deployments.rig import service, with_rig
from worker.data_plane.plan.protocols import resolve_site
from worker.data_plane.web import plan

HOSTS, PATHS = ("a.test", "b.test"), ("/", "/api", "/api/admin")
CLIENTS = ("10.1.0.1", "10.2.0.1", "192.0.2.1", "203.0.113.1", "2001:db8::1", "2001:db9::1")
ALLOWLISTS = (
    (),
    (),
    (),
    ("10.0.0.0/8",),
    ("10.1.0.0/16",),
    ("192.0.2.0/24", "2001:db8::/32"),
    ("0.0.0.0/0",),
)
SECRETS = {parse_basic_auth(f"{name}:pw".encode()): name for name in ("ann", "bob")}
PORT = EndpointSpec(ports=(PortConfig(protocol="tcp", target_port=90, published_port=8080),))


class Door(NamedTuple):
    """What a visitor needs for an address, and the prefix that the application doesn't see."""

    logins: frozenset
    clients: frozenset
    has_tls: bool
    strip: str = ""

    def keeps(self, other, *, may_replace=False):
        has_login = other.logins <= self.logins or (may_replace and self.logins)
        return not self.clients or (
            has_login and self.clients <= other.clients and self.has_tls >= other.has_tls
        )


def build_door(logins, allow, has_tls, strip=""):
    clients = (ip for ip in CLIENTS if not allow or any(ip_address(ip) in ip_network(net) for net in allow))
    return Door(frozenset(filter(None, logins)), frozenset(clients), has_tls, strip)


def generate_version(random):
    """Return a service's fields, and the door of each address that it serves."""
    addresses = sorted(random.sample([*product(HOSTS, PATHS)], random.randint(1, 4)))
    is_native, has_tls, doors, labels = random.random() < 0.5, random.random() < 0.8, {}, {}
    for number, (host, path) in enumerate(addresses):
        if not (is_native and number):
            login = random.choice(("", "", "", "sso", *(("ann", "bob") if is_native else ("cy", "di"))))
            allow, strips = random.choice(ALLOWLISTS), random.random() < 0.3
        strip = path.rstrip("/") * strips
        doors |= {
            (host, page): build_door([login], allow, has_tls, strip)
            for page in PATHS
            if page.startswith(path)
        }
        options = {
            "forwardauth.address": "http://sso:80/" * (login == "sso"),
            "basicauth.users": f"{login}:{{SHA}}{'a' * 27}=" * (login in ("cy", "di")),
            "ipallowlist.sourcerange": ",".join(allow),
            "stripprefix.prefixes": strip,
        }
        used = {f"{key[0]}{number}": key for key, value in options.items() if value}
        labels |= {f"middlewares.{name}.{key}": options[key] for name, key in used.items()} | {
            f"routers.r{number}.rule": f"Host(`{host}`) && PathPrefix(`{path}`)",
            f"routers.r{number}.entrypoints": "websecure" if has_tls else "web",
            f"routers.r{number}.middlewares": ",".join(used),
            "services.web.loadbalancer.server.port": "80",
        }
    web = Web(
        routes=tuple(WebRoute(host=host, path=path, port=80) for host, path in addresses),
        auth=login * (login != "sso"),
        login=WebLogin(service="sso", port=80) if login == "sso" else None,
        allow=allow,
        plain=not has_tls,
        strip_prefix=strips,
    )
    fields = {"web": web} if is_native else {"labels": {f"traefik.http.{key}": labels[key] for key in labels}}
    address = random.choice(("", "", "", "127.0.0.1"))
    doors["port"] = Door(frozenset(), frozenset({"127.0.0.1", address}), has_tls=False)
    return fields | {"endpoint_spec": PORT, "publish_on": {"8080/tcp": address} if address else {}}, doors


def read_doors(endpoint):
    site = resolve_site(endpoint)
    entries = plan.build_proxy_maps([site], WebProxyConfig())[plan.SITES_MAP]
    doors = {"port": Door(frozenset(), frozenset({"127.0.0.1", endpoint.ports[0].host_ip}), has_tls=False)}
    for host, path in product(HOSTS, PATHS):
        target = entries.get(max(filter(f"{host}{path}?".startswith, entries), key=len, default=""), "0")
        if target != "0":
            rules = parse_qs(target.partition(plan.OPTIONS_MARKER)[0].partition(plan.RULES_MARKER)[2])
            names = (text.partition(":")[0] for key in ("user", "host") for text in rules.get(key, ()))
            logins, strip = [SECRETS.get(site.users), *names], "".join(rules.get("strip", ()))
            doors[host, path] = build_door(logins, rules.get("from"), not site.plain, strip)
    return doors


def keeps_all(doors, own, **options):
    return all(doors[key].keeps(own[key], **options) for key in doors.keys() & own.keys())


class Releases:
    """Deploys versions, and checks the endpoint that the nodes get after every commit."""

    def __init__(self, rig):
        self.rig, self.doors, self.submitted, self.faults = rig, {}, [], []
        self._cache, self._propose = EndpointCache(rig.snapshot), rig.proposer.propose
        self._states = []
        rig.proposer.propose = self._propose_and_check

    @property
    def in_force(self):
        return read_doors(self._cache.get_endpoint(self.rig.get("web").id))

    async def deploy(self, image, version, settings, **options):
        fields, self.doors[image] = version
        start = len(self._states)
        await sleep(0.003)  # so that it doesn't race with an automatic rollback
        await self.rig.deploy(service("web", image, **fields, **settings), **options)
        new = (state for state in self._states[start:] if state[0].task_template.container.image == image)
        self.submitted.append(next(new))
        await sleep(0.04)
        assert keeps_all(self.in_force, self.doors[image]), "revoking must apply at once"

    def verify(self):
        assert not self.faults
        assert all(state in self.submitted for state in self._states)

    async def _propose_and_check(self, *args, **kwargs):
        result = await self._propose(*args, **kwargs)
        previous, snapshot, web = self._cache.snapshot, self.rig.snapshot, self.rig.get("web")
        self._cache.advance(
            snapshot, find_affected_objects(previous, snapshot, snapshot.changes_since(previous))
        )
        self._states.append((web.spec, web.extensions))
        if web.endpoint is None:
            return result
        doors, ready = self.in_force, set()
        # A node that lags can still send requests to a task that is stopping.
        for backend in self._cache.get_endpoint(web.id).backends:
            image = snapshot.template_of(snapshot.tasks[backend.task_id]).spec.container.image
            if not keeps_all(doors, self.doors[image], may_replace=True):
                self.faults.append(("exposed", image, doors, self.doors))
            if backend.ready:
                ready.add(image)
        own = self.doors[ready.pop()] if len(ready) == 1 else {}
        if any(doors[key].strip != own[key].strip for key in doors.keys() & own.keys()):
            self.faults.append(("wrong path", doors, own))
        return result


async def prepare(rig):
    await rig.put(rig.snapshot.cluster, spec=ClusterSpec(labels={TRAEFIK_LABELS: "true"}))
    await rig.execute(
        CreateNetwork(id="in", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    for name in SECRETS.values():
        await rig.execute(CreateSecret(id=name, spec=SecretSpec(name=name, data=f"{name}:pw".encode())))
    await sleep(1)


def list_seeds(count):
    return [
        pytest.param(seed, marks=pytest.mark.slow if seed < count else pytest.mark.soak)
        for seed in range(150)
    ]


@pytest.mark.parametrize("case", list_seeds(6))
@with_rig
async def test_only_submitted_specs_run_and_each_task_keeps_its_rules(rig, case):
    await prepare(rig)
    random, releases = Random(case), Releases(rig)
    config = UpdateConfig(
        parallelism=1,
        order=random.choice(("start-first", "start-first", "stop-first")),
        failure_action=random.choice(("rollback", "pause")),
    )
    settings = {"replicas": random.choice((1, 3)), "update_config": config}
    await releases.deploy("v1", generate_version(random), settings)
    await sleep(80)
    for image in random.sample(("v2", "slow", "missing", "crash", "crash-8", "close-8"), 2):
        canaries = {"update_canary": "1" if random.random() < 0.2 else ""}
        await releases.deploy(
            image, generate_version(random), settings | canaries, rollback_on_failure=random.random() < 0.4
        )
        for _ in range(3):
            await sleep(random.choice((0.05, 0.2, 3, 20)))
            if random.random() < 0.5:
                await rig.change_leader()
            elif rig.serving("web") and random.random() < 0.4:
                await rig.report("web")
    await sleep(0.01)  # a crash of the old version at the very start of its rollback would pause that
    if random.random() < 0.5:
        await rig.execute(RollbackStack(request_id="back", name="shop", to=1))
    else:
        await releases.deploy("v3", generate_version(random), settings)
    await sleep(20)
    releases.verify()
    assert releases.in_force == releases.doors[rig.image("web")], "granting must not wait any longer"


START_FIRST = {"update_config": UpdateConfig(parallelism=1, order="start-first", failure_action="pause")}


def site(image, name="web", paths=("/",), **options):
    routes = tuple(WebRoute(host="a.test", path=path, port=80) for path in paths)
    return service(name, image, web=Web(routes=routes, **options), **START_FIRST)


async def deploy_all(rig, *services):
    for each in services:
        await rig.deploy(each)
        await sleep(1)


def get_site(rig, name="web"):
    return build_service_endpoint(rig.snapshot, rig.get(name).id).web


@pytest.mark.slow
@with_rig
async def test_removed_password_outlasts_the_history_and_keeps_its_secret(rig):
    await prepare(rig)
    await deploy_all(rig, site("v1", auth="ann"), *(site("slow", rate_limit=f"{n}/s") for n in range(1, 13)))
    assert SECRETS[get_site(rig).users] == "ann"
    with pytest.raises(ShoalError, match="in use"):
        await rig.execute(RemoveSecret(request_id="r", id="ann"))
    await deploy_all(rig, site("slow", auth="bob"))
    assert SECRETS[get_site(rig).users] == "bob"


@with_rig
async def test_grant_that_replaces_no_task_applies_at_once_and_stays(rig):
    await prepare(rig)
    await deploy_all(rig, site("v1", auth="ann"))
    for image in ("v1", "slow"):
        await deploy_all(rig, site(image))
        assert not get_site(rig).users


@with_rig
async def test_new_exempt_path_and_new_port_wait_for_the_new_tasks(rig):
    await prepare(rig)
    old, new = (WebLogin(service="sso", port=80, free=free) for free in (("/a/b", "/c"), ("/a", "/d")))
    spec, extensions = site("slow", login=new)
    spec = replace(spec, endpoint_spec=EndpointSpec(ports=(replace(PORT.ports[0], target_port=80),)))
    await deploy_all(rig, site("v1", login=old), (spec, replace(extensions, web_open_port=True)))
    for expected in ((("/a/b",), "127.0.0.1"), (new.free, "")):
        assert (
            get_site(rig).routes[0].rules.login.free,
            rig.get("web").endpoint.ports[0].host_ip,
        ) == expected
        rig.held.clear()
        await sleep(3)


@with_rig
async def test_old_version_does_not_keep_a_path_from_another_service(rig):
    await prepare(rig)
    await deploy_all(rig, site("v1", paths=("/", "/api"), strip_prefix=True))
    await rig.deploy(site("slow"), site("v1", "api", paths=("/api",)))
    await sleep(1)
    entries = plan.build_proxy_maps([get_site(rig, "api"), get_site(rig)], WebProxyConfig())[plan.SITES_MAP]
    assert entries["a.test/api/"] == str(get_site(rig, "api").ports[80])


@pytest.mark.parametrize("case", list_seeds(8))
@with_rig
async def test_failed_release_is_undone_unless_that_would_drop_a_rule(rig, case):
    await prepare(rig)
    random, releases, is_requested = Random(case), Releases(rig), case % 2 == 0
    config = UpdateConfig(
        parallelism=1, order="start-first", failure_action="pause" if is_requested else "rollback"
    )
    for image in ("v1", "missing"):
        await sleep(2)
        await releases.deploy(
            image, generate_version(random), {"update_config": config}, rollback_on_failure=is_requested
        )
    await rig.change_leader()
    await sleep(30)
    releases.verify()
    is_safe = keeps_all(releases.doors["v1"], releases.doors["missing"])
    assert (rig.image("web"), rig.serving("web")) == ("v1" if is_safe else "missing", ["v1"])


@with_rig
async def test_release_that_grants_access_has_no_reserve_and_waits_for_the_old_task(rig):
    await prepare(rig)
    await deploy_all(rig, site("v1", auth="ann"))
    next_status = rig._next_status
    rig._next_status = lambda task, image: None if image == "v1" else next_status(task, image)
    await rig.deploy(site("v2"), rollback_on_failure=True)
    await sleep(10)
    assert (rig.states[-1], SECRETS[get_site(rig).users]) == ("running", "ann")
    rig._next_status = next_status
    await sleep(10)
    assert (rig.states[-1], rig.serving("web"), get_site(rig).users) == ("successful", ["v2"], ())


@with_rig
async def test_release_warns_if_traefik_would_expose_the_old_tasks(rig):
    public = {"traefik.http.routers.a.rule": "Host(`a.test`)"}
    await deploy_all(rig, service("web", labels=public | {"traefik.http.routers.a.middlewares": "sso@file"}))
    for image in ("v1", "v2"):
        command = rig._build_update(rig.get("web"), *service("web", image, labels=public))
        assert ("would lose middleware sso" in str(update(rig.snapshot, command).warnings)) == (image == "v2")
