"""A sign-on before an application is never got past: not with an older node, nor by what cannot be asked."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import PutTeam, Team
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import TRAEFIK_FILES_LABEL, TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.commands import ChangeTeams, CreateService, RemoveService, UpdateCluster
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ingress.web import WebLogin, WebProxyConfig, WebRoute, WebSite
from shoal_common.api.objects import Config
from shoal_common.api.specs import ConfigSpec
from testkit.assertions import GoldenTable, mentions, raises_code
from tests.remedies.admission import of_service, status
from tests.unit.manager.web.test_routes import SWARM, create, done, endpoint, put, told, update
from worker.data_plane.web.plan import SITES_MAP, build_proxy_maps

GOLDEN = GoldenTable("ingress_messages")
WIKI, SIGN_ON = WebRoute(host="wiki.example.org", port=80), WebRoute(host="auth.example.org", port=9091)
LOGIN = WebLogin(service="name-auth", port=9091, path="/api/verify", free=("/feed", "/"))
FREE = replace(LOGIN, free=("/feed",))


def held(snapshot: Snapshot) -> dict[str, str]:
    """What nodes look requests up in, by host and path."""
    sites = [service.web for service in told(snapshot).services if service.web]
    return build_proxy_maps(sites, WebProxyConfig())[SITES_MAP]


def reasons(snapshot: Snapshot) -> list[str]:
    causes = of_service(snapshot, snapshot.services["wiki"]).causes
    # There are no tasks here.
    return [
        cause.text for cause in causes if cause.code in ("forward_auth_unavailable", "forward_auth_bypass")
    ]


def test_the_service_is_asked_at_its_own_port_and_not_about_exceptions() -> None:
    snapshot = done(SWARM, create("auth", SIGN_ON), create("wiki", WIKI, login=FREE))
    signing_on = endpoint(snapshot, "auth").web
    assert signing_on is not None
    port, sites = signing_on.ports[9091], held(snapshot)
    assert f"^ask=%2Fapi%2Fverify&port={port}&host=name-auth%3A9091&take=" in sites["wiki.example.org/"]
    assert "^" not in sites["wiki.example.org/feed/"]
    assert "^" not in sites["auth.example.org/"]
    assert reasons(snapshot) == []


def test_nodes_and_managers_of_earlier_versions_let_nobody_in() -> None:
    snapshot = done(SWARM, create("auth", SIGN_ON), create("wiki", WIKI, login=FREE))
    site = endpoint(snapshot, "wiki").web
    assert site is not None
    known = WebSite(routes=tuple(replace(route, rules=None) for route in site.routes), ports=site.ports)
    assert build_proxy_maps([known], WebProxyConfig())[SITES_MAP]["wiki.example.org/"] == "0"


def test_the_console_is_asked_about_its_accounts_and_without_it_nobody_gets_in() -> None:
    login = WebLogin(accounts=True, teams=("shop",))
    snapshot = done(SWARM, create("wiki", WIKI, login=login))
    (reason,) = reasons(snapshot)
    assert "swarm update --console console.example.org" in reason
    (warning,) = admit(SWARM, create("wiki", WIKI, login=login)).warnings
    GOLDEN.check("forward auth without a console", warning)
    sites = [service.web for service in told(snapshot).services if service.web]
    place = build_proxy_maps(sites, WebProxyConfig(console="console.example.org"))[SITES_MAP][
        "wiki.example.org/"
    ]
    assert "&port=1&host=sign-on&" in place
    assert "&port=0&" in build_proxy_maps(sites, WebProxyConfig())[SITES_MAP]["wiki.example.org/"]
    # A node of an earlier version does not know what decides, and does not ask.
    for site in sites:
        for route in site.routes:
            assert route.rules is not None
            rules = replace(route.rules, login=WebLogin())
            older = replace(site, routes=(replace(route, rules=rules),))
            assert (
                "&port=0&"
                in build_proxy_maps([older], WebProxyConfig(console="x"))[SITES_MAP]["wiki.example.org/"]
            )


@pytest.mark.parametrize(
    ("asked", "case"),
    [
        ({}, "wrong port"),
        ({"auth": "users"}, "basic auth"),
        ({"allow": ("10.0.0.0/8",)}, "IP allowlist"),
        ({"login": replace(FREE, service="name-wiki", port=80)}, "forward auth loop"),
    ],
)
def test_nobody_gets_in_by_a_service_that_not_everybody_can_ask(asked: dict[str, object], case) -> None:
    snapshot = done(SWARM, create("wiki", WIKI, login=FREE))
    GOLDEN.check("auth service: missing", reasons(snapshot))
    assert "&port=0&" in held(snapshot)["wiki.example.org/"]
    routes = (SIGN_ON,) if asked else (replace(SIGN_ON, port=1),)
    snapshot = done(snapshot, create("auth", *routes, **asked))
    assert "&port=0&" in held(snapshot)["wiki.example.org/"]
    GOLDEN.check(f"auth service: {case}", reasons(snapshot)[0])
    problems = status(snapshot, at=1).problems
    assert any(
        one.code == "forward_auth_unavailable" and mentions(one.title, "name-wiki") for one in problems
    )


@pytest.mark.parametrize(
    "login",
    [
        LOGIN,
        replace(FREE, service="name-wiki"),
        replace(FREE, path="api"),
        replace(FREE, path="/a b"),
        replace(FREE, port=0),
        replace(FREE, headers=("X User",)),
        replace(FREE, page="javascript:x"),
        replace(FREE, teams=("shop",)),
        replace(FREE, accounts=True),
        WebLogin(accounts=True, headers=("X-User",)),
    ],
)
def test_what_would_not_sign_anybody_on_is_refused(login: WebLogin) -> None:
    with pytest.raises(InvalidArgument):
        admit(SWARM, create("wiki", WIKI, login=login))


# -- labels for Traefik --------------------------------------------------------------------------------------
def with_labels(service_id: str, **labels: str) -> CreateService:
    command = create(service_id)
    given = {f"traefik.http.{key.replace('__', '.')}": value for key, value in labels.items()}
    return replace(command, spec=replace(command.spec, labels=given))


AUTH = with_labels(
    "auth",
    routers__auth__rule="Host(`auth.example.org`)",
    services__auth__loadbalancer__server__port="9091",
    middlewares__sign__forwardauth__address="http://auth:9091/api/verify",
)


def app(middlewares: str) -> CreateService:
    return with_labels(
        "wiki",
        routers__wiki__rule="Host(`wiki.example.org`)",
        routers__wiki__middlewares=middlewares,
        services__wiki__loadbalancer__server__port="80",
    )


LAN = b"http: {middlewares: {lan: {ipAllowList: {sourceRange: [10.0.0.0/8]}}}}"


def swarm(file: bytes = LAN, **settings: str) -> Snapshot:
    cluster = SWARM.cluster
    assert cluster is not None
    config = Config(id="f", spec=ConfigSpec(name="traefik.yml", data=file))
    labels = {TRAEFIK_LABELS: "true", **settings}
    spec = replace(cluster.spec, labels=labels)
    return put(
        SWARM,
        Put(object=replace(cluster, spec=spec), base=cluster.version),
        Put(object=config),
    )


def test_a_middleware_may_stand_in_the_labels_of_the_service_that_signs_people_on() -> None:
    service = replace(AUTH, spec=replace(AUTH.spec, name="sso_auth"))
    before = done(swarm(), app("sign@docker"))
    assert held(before) == {}
    snapshot = done(before, service)
    assert "^ask=%2Fapi%2Fverify&port=3" in held(snapshot)["wiki.example.org/"]
    assert reasons(snapshot) == []
    assert held(done(snapshot, RemoveService(id="auth"))) == {}


def test_administrators_who_sign_in_by_name_change_nothing_for_applications() -> None:
    """Teams keep the middlewares of their stacks for themselves. A team without stacks is none of those."""

    def with_team(snapshot: Snapshot, *stacks: str) -> Snapshot:
        team = PutTeam(team=Team(name="-".join(("all", *stacks)), stacks=stacks), is_new=True)
        return done(snapshot, ChangeTeams(request_id=team.team.name, change=team))

    snapshot = with_team(done(swarm(), AUTH, app("sign")))
    assert "^ask=" in held(snapshot)["wiki.example.org/"]
    assert "wiki.example.org/" not in held(with_team(snapshot, "shop"))


def test_a_file_of_traefik_is_a_config_of_the_swarm() -> None:
    snapshot = done(swarm(), app("lan@file"))
    assert held(snapshot) == {}
    snapshot = done(swarm(**{TRAEFIK_FILES_LABEL: "traefik.yml"}), app("lan@file"))
    assert held(snapshot)["wiki.example.org/"].endswith("^from=10.0.0.0%2F8")


def test_a_service_that_only_leads_people_elsewhere_is_known_to_nodes() -> None:
    old = with_labels(
        "old",
        routers__old__rule="Host(`old.example.org`)",
        routers__old__middlewares="moved",
        routers__old__service="noop@internal",
        middlewares__moved__redirectregex__regex="^https?://old.example.org/(.*)",
        middlewares__moved__redirectregex__replacement="https://wiki.example.org/${1}",
    )
    snapshot = done(swarm(), old)
    ((port,),) = (service.web.ports.values() for service in told(snapshot).services if service.web)
    assert held(snapshot) == {"old.example.org/": f"{port}>//wiki.example.org"}


def test_a_router_in_a_file_keeps_its_place() -> None:
    """It may be the one with the password."""
    file = b"""
http:
  routers:
    admin: {rule: "Host(`wiki.example.org`) && PathPrefix(`/admin`)", middlewares: [auth], service: wiki@swarm}
    nas: {rule: "Host(`nas.example.org`)", service: nas}
"""
    snapshot = done(swarm(file=file, **{TRAEFIK_FILES_LABEL: "traefik.yml"}), app(""))
    sites = held(snapshot)
    assert sites["wiki.example.org/admin"] == "0"
    assert sites["wiki.example.org/"] != "0"
    assert not [place for place in sites if place.startswith("nas.")]
    (note,) = status(snapshot, at=0).notes
    assert mentions(
        note.reason, "routers.wiki.rule", "traefik.http.routers.admin@file", "wiki.example.org/admin"
    )
    without = UpdateCluster(request_id="u", version=9, spec=ClusterSpec(labels={TRAEFIK_LABELS: "true"}))
    with raises_code(InvalidArgument, "route_unprotected", addresses=["wiki.example.org/admin"]) as caught:
        admit(snapshot, without)
    assert mentions(str(caught.value), "name-wiki")


def test_names_of_its_own_lose_the_sign_on_in_labels_and_that_is_said() -> None:
    snapshot = done(swarm(), AUTH, app("sign"))
    warnings = admit(snapshot, update(snapshot.services["wiki"], WIKI)).warnings
    assert any(mentions(warning, "routers.wiki.middlewares") for warning in warnings)
    assert not admit(snapshot, update(snapshot.services["wiki"], WIKI, login=FREE)).warnings


def test_an_address_that_opens_as_a_service_gives_it_up_is_named() -> None:
    admin = replace(WIKI, path="/admin")
    snapshot = done(SWARM, create("wiki", WIKI), create("admin", admin, SIGN_ON, allow=("10.0.0.0/8",)))
    opened = "wiki.example.org/admin is now publicly accessible through service name-wiki"
    [removed] = admit(snapshot, RemoveService(id="admin")).warnings
    [changed] = admit(snapshot, update(snapshot.services["admin"], SIGN_ON, allow=("10.0.0.0/8",))).warnings
    assert removed == changed
    assert removed.startswith(opened)
    [everybody] = admit(snapshot, update(snapshot.services["admin"], admin, SIGN_ON)).warnings[:1]
    GOLDEN.check("path no longer protected", everybody)
    closed = done(snapshot, update(snapshot.services["wiki"], WIKI, allow=("10.0.0.0/8",)))
    for still_closed in (closed, done(snapshot, RemoveService(id="wiki"))):
        assert admit(still_closed, RemoveService(id="admin")).warnings == ()
