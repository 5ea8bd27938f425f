"""An automatic rollback between any two sets of Traefik routers exposes nothing, and loses no address."""

from itertools import permutations, product

import pytest

from manager.web.kept_access import keep_access_rules
from manager.web.traefik.labels import translate_labels
from manager.web.traefik.router_set import LabeledRouter, RouterSet
from shoal_common.api.ingress.web import Web, WebLogin, WebRoute
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, ServiceSpec, TaskSpec

ADDRESSES = [("a.test", "/"), ("a.test", "/admin"), ("b.test", "/")]
GUARDS = {"office": "10.0.0.0/8", "vpn": "172.16.0.0/12"}
ABSENT, PUBLIC = None, ""


def build_labels(guards, port, name="r", backend="app"):
    """Return a router for each address. The routers share their backend, unless its name contains `{}`."""
    labels = {}
    for index, ((host, path), guard) in enumerate(zip(ADDRESSES, guards, strict=True)):
        if guard is ABSENT:
            continue
        router, service = f"routers.{name}{index}", backend.format(index)
        labels[f"{router}.rule"] = f"Host(`{host}`)" + (f" && PathPrefix(`{path}`)" if path != "/" else "")
        labels[f"services.{service}.loadbalancer.server.port"] = str(port)
        if service != backend:
            labels[f"{router}.service"] = service
        if guard:
            labels[f"{router}.middlewares"] = guard
            labels[f"middlewares.{guard}.ipallowlist.sourcerange"] = GUARDS[guard]
    return {f"traefik.http.{key}": value for key, value in labels.items()}


def visit(labels):
    """Return the port and the allowlist for each address. The port is 0 if the address isn't served."""
    web, results = translate_labels(labels).web, []
    for host, path in (*ADDRESSES, ("b.test", "/admin"), ("c.test", "/")):
        routes = [r for r in (web.routes if web else ()) if r.host == host and path.startswith(r.path)]
        route = max(routes, key=lambda route: len(route.path), default=None)
        results.append((route.port, route.rules.allow if route.rules else ()) if route else (0, ()))
    return results


def roll_back(old, new):
    return roll_back_service(old, new)[0].labels


def roll_back_service(old, new, native=None):
    template = TaskSpec(container_spec=ContainerSpec(image="web"))
    previous, current = (
        ServiceSpec(name="web", labels=labels, task_template=template) for labels in (old, new)
    )
    return keep_access_rules(previous, Extensions(web=native), Service(id="web", spec=current))


def check_rollback(old, new):
    expected = [
        (port, after or before) if port else (0, ())
        for (port, before), (_, after) in zip(visit(old), visit(new), strict=True)
    ]
    kept = roll_back(old, new)
    assert visit(kept) == expected, (old, new, kept)
    assert visit(roll_back(old, kept)) == expected, "a stack's rollback can follow its service's"
    if expected == visit(old):
        assert old.items() <= kept.items()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "backends"), [("r", ("app", "app{}")), ("renamed", ("app{}", "new{}"))])
def test_every_address_gets_its_old_backend_and_its_latest_guard(name, backends):
    for old in product((PUBLIC, "office"), *[(ABSENT, PUBLIC, "office")] * 2):
        for new in product((ABSENT, PUBLIC, *GUARDS), repeat=3):
            check_rollback(build_labels(old, 80, "r", backends[0]), build_labels(new, 81, name, backends[1]))


def build_site(**routers):
    labels = {f"middlewares.{name}.ipallowlist.sourcerange": ranges for name, ranges in GUARDS.items()}
    labels["middlewares.https.redirectscheme.scheme"] = "https"
    labels["middlewares.login.forwardauth.address"] = "http://login/"
    labels["services.app.loadbalancer.server.port"] = "80"
    for name, options in routers.items():
        labels |= {f"routers.{name}.{option}": value for option, value in options.items()}
    return {f"traefik.http.{key}": value for key, value in labels.items()}


SITE, BOTH = {"rule": "Host(`a.test`)"}, {"rule": "Host(`a.test`) || Host(`b.test`)"}
ADMIN = {"rule": "Host(`a.test`) && PathPrefix(`/admin`)"}
OFFICE, VPN = {"middlewares": "office"}, {"middlewares": "vpn"}
HTTP, HTTPS = {"entrypoints": "web"}, {"entrypoints": "websecure"}
REDIRECT = SITE | HTTP | {"middlewares": "https"}
LAYOUTS = [
    {"a": BOTH},
    {"b": BOTH | VPN},
    {"c": {"rule": "Host(`a.test`) || Host(`c.test`)"} | VPN},
    {"d": SITE | {"priority": "100"}},
    {"e": BOTH | {"priority": "1"}, "f": ADMIN | OFFICE | {"priority": "2"}},
    {"g": SITE | HTTP},
    {"g": SITE | HTTP, "j": ADMIN | HTTP | OFFICE},
    {"g": SITE | HTTP, "j": ADMIN | HTTPS | OFFICE},
    {"h": REDIRECT, "i": SITE | HTTPS},
    {"h": REDIRECT, "i": SITE | HTTPS | VPN, "j": ADMIN | HTTPS},
    {"k": {"rule": "(Host(`a.test`) || Host(`b.test`)) && PathPrefix(`/admin`)"} | OFFICE},
]


def test_guards_follow_addresses_across_priorities_hostnames_and_entry_points():
    for old, new in product(LAYOUTS, repeat=2):
        check_rollback(build_site(**old), build_site(**new))


def test_new_allowlist_does_not_replace_a_login():
    kept = roll_back(build_site(a=SITE | {"middlewares": "office,login"}), build_site(a=SITE | VPN))
    assert kept["traefik.http.routers.a.middlewares"] == "vpn,login"


def test_new_guard_stays_behind_https():
    kept = roll_back(build_site(a=SITE | HTTP), build_site(a=REDIRECT, b=SITE | HTTPS | VPN))
    assert not translate_labels(kept).web.plain


@pytest.mark.parametrize("chains", [("https", "https,vpn"), ("https,vpn", "https"), ("office", "vpn")])
def test_chain_keeps_its_latest_guard(chains):
    site = build_site(a=SITE | {"middlewares": "all"})
    check_rollback(*(site | {"traefik.http.middlewares.all.chain.middlewares": chain} for chain in chains))


@pytest.mark.parametrize(
    "exception", [SITE | {"entrypoints": "lan"}, {"rule": "Host(`a.test`) && ClientIP(`10.0.0.0/8`)"}]
)
def test_unchanged_routers_that_only_traefik_serves_are_left_alone(exception):
    routers = {"a": SITE | HTTPS | VPN, "b": exception, "c": REDIRECT, "d": ADMIN | HTTPS | OFFICE}
    old = build_site(**routers)
    assert roll_back(old, build_site(**routers, e={"rule": "Host(`b.test`)"} | VPN)) == old


def test_split_router_does_not_overtake_the_router_of_another_service():
    low, other = {"priority": "1"}, build_site(admin=ADMIN | OFFICE | {"priority": "2"})
    new = build_site(a=SITE | low, b={"rule": "Host(`b.test`)"} | low | VPN)
    kept = roll_back(build_site(a=BOTH | low), new)
    assert visit(kept | other) == visit(new | other)
    assert not translate_labels(kept).unsupported


@pytest.mark.parametrize("old", [{}, {"b": SITE | HTTPS}])
@pytest.mark.parametrize("new", [{}, {"a": REDIRECT}])
def test_http_redirects_to_a_guard_that_only_https_has(old, new):
    kept = roll_back(build_site(a=SITE | HTTP, **old), build_site(b=SITE | HTTPS | VPN, **new))
    first = kept["traefik.http.routers.a.middlewares"].split(",")[0]
    assert kept["traefik.http.routers.a.entrypoints"] == "web"
    assert kept[f"traefik.http.middlewares.{first}.redirectscheme.scheme"] == "https"


def test_new_chain_loses_its_path_rewrite():
    chain = {
        "traefik.http.middlewares.all.chain.middlewares": "vpn,v2,all",
        "traefik.http.middlewares.v2.addprefix.prefix": "/v2",
    }
    kept = roll_back(build_site(a=SITE), build_site(a=SITE | {"middlewares": "all"}) | chain)
    assert kept["traefik.http.routers.a.middlewares"] == "vpn"


DEFINITIONS = {
    "login": {"forwardauth.address": "http://login/"},
    "allowlist": {"ipallowlist.sourcerange": "10.0.0.0/8"},
    "chain with a login": {"chain.middlewares": "login"},
    "chain with an allowlist": {"chain.middlewares": "office"},
    "compression": {"compress": "true"},
}


@pytest.mark.parametrize(("before", "after"), list(permutations(DEFINITIONS, 2)))
def test_middleware_that_changes_its_type_keeps_both_kinds_of_guard(before, after):
    old, new = (
        build_site(a=SITE | {"middlewares": "auth"})
        | {f"traefik.http.middlewares.auth.{option}": value for option, value in DEFINITIONS[kind].items()}
        for kind in (before, after)
    )
    kept = roll_back(old, new)
    (route,) = translate_labels(kept).web.routes
    assert bool(route.rules.login) == ("login" in before + after)
    assert route.rules.allow == (("10.0.0.0/8",) if "allowlist" in before + after else ())
    assert roll_back(old, kept) == kept


def test_service_without_routers_does_not_become_public():
    kept = roll_back(build_site(), build_site(a=BOTH, b=ADMIN | OFFICE | {"priority": "100"}))
    assert all(allowlist for port, allowlist in visit(kept) if port)


@pytest.mark.parametrize(("login", "port"), [("web", 80), ("a.test", 80), ("other", 0)])
def test_new_login_page_stays_reachable(login, port):
    new = build_site(a=SITE) | {"traefik.http.middlewares.sso.forwardauth.address": f"http://{login}/"}
    assert visit(roll_back(build_site(), new))[0] == (port, ())


def test_index_finds_every_overlapping_router():
    hosts = ["Host(`a.test`)", "Host(`a.test.org`,`b.test`)", r"HostRegexp(`^.+\.test$`)", "Method(`GET`)"]
    paths = ["PathPrefix(`/`)", "PathPrefix(`/a`)", "PathPrefix(`/aé`)", "Path(`/a`)", "Path(`/b/c`)"]
    rules = (" && ".join(pair) for pair in product(hosts, paths))
    found = RouterSet(build_site(**{f"r{index}": {"rule": rule} for index, rule in enumerate(rules)}))
    for router in found.routers:
        assert found.list_overlapping(router) == list(filter(router.overlaps, found.routers))


@pytest.mark.parametrize("rule", ["Host(`{}.test`)", "Host(`a.test`) && PathPrefix(`/{}/`)"])
def test_unrelated_routers_are_not_compared(rule, monkeypatch):
    pairs, overlaps = [], LabeledRouter.overlaps
    monkeypatch.setattr(LabeledRouter, "overlaps", lambda *pair: pairs.append(pair) or overlaps(*pair))
    old = {f"r{index}": {"rule": rule.format(index)} for index in range(30)}
    new = build_site(**{name: options | VPN for name, options in old.items()})
    assert roll_back(build_site(**old), new) == new
    assert {one.name == other.name for one, other in pairs} == {True}


NATIVE_ROUTES = (WebRoute(host="a.test", port=80), WebRoute(host="b.test", port=82))


@pytest.mark.parametrize(
    "unused", [{}, build_site(c={"rule": "Host(`c.test`)"}) | {"traefik.enable": "false"}]
)
@pytest.mark.parametrize("allow", [(), ("192.0.2.0/24",)])
def test_native_routes_return_with_the_guards_of_their_labels(unused, allow):
    native = Web(routes=NATIVE_ROUTES, allow=allow)
    for guards in product((ABSENT, PUBLIC, *GUARDS), repeat=3):
        new = build_labels(guards, 81)
        spec, extensions = roll_back_service(unused, new, native)
        assert extensions.web == (None if any(guards) else native)
        if any(guards):
            pairs = zip((80, 80, 82, 82), visit(new)[:4], strict=True)
            expected = [*((port, after or allow) for port, (_, after) in pairs), (0, ())]
            assert visit(spec.labels) == expected
            assert visit(roll_back_service(unused, spec.labels, native)[0].labels) == expected


@pytest.mark.parametrize(
    "rule", [{"auth": "users"}, {"login": WebLogin(accounts=True)}, {"allow": ("10.1.0.0/16",)}]
)
def test_allowlist_does_not_weaken_a_native_route(rule):
    native = Web(routes=NATIVE_ROUTES, **rule)
    assert roll_back_service({}, build_site(a=SITE | OFFICE), native)[1].web == native


def test_wider_allowlist_with_another_name_is_undone():
    old = build_site(a=SITE | OFFICE)
    new = build_site(a=SITE | VPN) | {"traefik.http.middlewares.vpn.ipallowlist.sourcerange": "0.0.0.0/0"}
    assert visit(roll_back(old, new)) == visit(old)


@pytest.mark.parametrize("changes", [{}, {"traefik.enable": "false", "traefik.http.routers.a.tls": "true"}])
def test_labels_that_serve_nothing_do_not_replace_a_native_route(changes):
    labels, native = build_site(a=SITE | VPN), Web(routes=NATIVE_ROUTES)
    assert roll_back_service(labels, labels | changes, native)[1].web == native


def test_native_options_survive_their_conversion():
    routes = (
        WebRoute(host="*.test", port=83),
        WebRoute(host="a.test", port=80),
        WebRoute(host="b.test", path="/api", port=82, protocol="h2c"),
        WebRoute(host="www.test", to="a.test"),
    )
    native = Web(routes=routes, sticky=True, strip_prefix=True, headers={"x-team": "shop"})
    result = translate_labels(roll_back_service({}, build_site(a=SITE | VPN), native)[0].labels)
    found = {route.address: route for route in result.web.routes}
    assert (result.unsupported, result.web.sticky) == ((), True)
    for route in routes:
        kept = found[route.address]
        assert (kept.port, kept.protocol, kept.to) == (route.port, route.protocol, route.to)
    assert found["b.test/api"].rules.strip == ("/api",)
    assert found["a.test"].rules.response[0].lower() == "x-team: shop"


def test_renamed_allowlist_does_not_cost_a_new_external_login():
    new = build_site(a=SITE | {"middlewares": "vpn,sso@file"})
    new["traefik.http.middlewares.vpn.ipallowlist.sourcerange"] = GUARDS["office"]
    kept = roll_back(build_site(a=SITE | OFFICE), new)
    assert set(kept["traefik.http.routers.a.middlewares"].split(",")) == {"office", "sso@file"}
