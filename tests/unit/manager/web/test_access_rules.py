"""Which changes of routes, Traefik labels and published ports drop an access rule."""

import pytest

from manager.store.store import Store
from manager.web.access_rules import explain_lost_access
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.ingress.web import Web, WebLogin, WebRoute
from shoal_common.api.objects import DeployedService, Service
from shoal_common.api.specs import EndpointSpec, PortConfig
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from tests.sim.virtual_time import LoopClock
from tests.unit.manager.deployments.rig import service

DEFINITIONS = {
    f"traefik.http.middlewares.{key}": value
    for key, value in {
        "ann.basicauth.users": "ann:x",
        "same.basicauth.users": "ann:x",
        "bob.basicauth.users": "bob:x",
        "office.ipallowlist.sourcerange": "10.0.0.0/8",
        "zip.compress": "true",
        "slow.ratelimit.average": "5",
        "geo.plugin.geoblock.countries": "CH",
        "both.chain.middlewares": "zip,ann",
        "https.redirectscheme.scheme": "https",
    }.items()
}
HOST = "Host(`a.test`)"
ADMIN = f"{HOST} && PathPrefix(`/admin`)"


def native(host="a.test", **options):
    return {"web": Web(routes=(WebRoute(host=host, port=80),), **options)}


def router(middlewares="", rule=HOST, **options):
    return {"middlewares": middlewares, "rule": rule, "entrypoints": "websecure", **options}


def labeled(*routers, definitions=DEFINITIONS):
    options = {
        f"traefik.http.routers.r{number}.{key}": value
        for number, item in enumerate(routers)
        for key, value in item.items()
    }
    return {"labels": options | definitions}


def published(address, number=8080):
    port = PortConfig(protocol="tcp", target_port=80, published_port=number, host_ip=address)
    return {"endpoint_spec": EndpointSpec(ports=(port,))}


async def explain(current, target, *others, is_translated=False):
    store = Store()
    objects = [new_cluster(spec=ClusterSpec(labels={TRAEFIK_LABELS: str(is_translated).lower()}))]
    for number, fields in enumerate((current, *others)):
        spec, extensions = service(f"s{number}", **fields)
        objects.append(Service(id=spec.name, spec=spec, extensions=extensions))
    await MemoryProposer(store, LoopClock()).propose([Put(object=item) for item in objects])
    spec, extensions = service("s0", **target)
    return explain_lost_access(store.snapshot, {spec.name: DeployedService(spec=spec, extensions=extensions)})


@pytest.mark.parametrize("is_translated", [True, False])
@pytest.mark.parametrize(
    ("strict", "loose", "loss"),
    [
        (native(auth="users"), native(), "a.test would lose its login"),
        (native(auth="users"), native("*.test"), "login"),
        (native(), native(plain=True), "TLS"),
        (native(cert="pem"), native(), "certificate"),
        (native(allow=("10.1.0.0/16",)), native(allow=("10.0.0.0/8",)), "address"),
        (
            native(login=WebLogin(service="x")),
            native(login=WebLogin(service="x", free=("/up",))),
            "a.test/up",
        ),
        (labeled(router("both")), labeled(router("zip")), "login"),
        (labeled(router("ann")), native(), "login"),
        (labeled(router("geo")), labeled(router()), "middleware geo"),
        (labeled(router("sso@file")), labeled(router()), "middleware sso"),
        (labeled(router(), router("ann", ADMIN)), labeled(router()), "a.test/admin"),
        (labeled(router("ann")), labeled(router("ann"), router("", ADMIN)), "a.test/admin"),
        (labeled(router(), router("ann", f"{HOST} && PathRegexp(`x`)")), labeled(router()), "login"),
        (labeled(router("", f"{HOST} && ClientIP(`10.0.0.1`)")), labeled(router()), "ClientIP"),
        (labeled(router(entrypoints="vpn", tls="true")), labeled(router()), "entry point vpn"),
        (labeled(router(**{"tls.options": "mtls@file"})), labeled(router()), "TLS options"),
        (labeled(router(), router("https", entrypoints="web")), labeled(router(entrypoints="web")), "TLS"),
        (published("127.0.0.1"), published("192.0.2.1"), "127.0.0.1"),
        (published("192.0.2.1"), published("", 9090), "192.0.2.1"),
    ],
)
async def test_only_the_change_to_the_looser_spec_drops_a_rule(strict, loose, loss, is_translated):
    assert loss in await explain(strict, loose, is_translated=is_translated)
    assert not await explain(loose, strict, is_translated=is_translated)


@pytest.mark.parametrize(
    ("first", "second", "is_dropped"),
    [
        (native(auth="old"), native(auth="new"), True),
        (labeled(router("ann")), labeled(router("bob")), True),
        (native(allow=("192.0.2.0/24", "2001:db8::/32")), native(allow=("0.0.0.0/0",)), True),
        (native(rate_limit="5/s", compress=True, strip_prefix=True), native(), False),
        (native(auth="users"), native("b.test"), False),
        (native(auth="users"), {}, False),
        (native(allow=("10.0.0.0/8",)), labeled(router("office")), False),
        (labeled(router("zip,slow,ann")), labeled(router("same@docker")), False),
        (labeled(router(priority="99"), router("ann", ADMIN)), labeled(router()), False),
    ],
)
async def test_replaced_rules_are_dropped_and_other_options_are_not(first, second, is_dropped):
    assert bool(await explain(first, second, is_translated=True)) == is_dropped
    assert bool(await explain(second, first, is_translated=True)) == is_dropped


async def test_middleware_counts_where_another_service_uses_it():
    wide = DEFINITIONS | {"traefik.http.middlewares.office.ipallowlist.sourcerange": "0.0.0.0/0"}
    user = labeled(router("office"), definitions={})
    assert not await explain(labeled(), labeled(definitions=wide))
    assert "address" in await explain(labeled(), labeled(definitions=wide), user)
    assert not await explain(labeled(definitions=wide), labeled(), user)
