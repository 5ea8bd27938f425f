"""Labels for Traefik mean what they mean there, or the router is left out and named: never a site that is
open to more people.
"""

from typing import Any

import pytest

from manager.web.traefik.labels import (
    EMPTY_TRANSLATION,
    TraefikTranslation,
    translate_labels,
    translate_services,
)
from testkit.assertions import GoldenTable
from testkit.scale.work_counter import count_steps, find_superlinear

GOLDEN = GoldenTable("traefik_label_warnings")
PORT = "services.app.loadbalancer.server.port"


def labelled(**members: str) -> TraefikTranslation:
    """Labels without `traefik.http.`, with `__` for a dot."""
    given = {PORT: "3000"} | {key.replace("__", "."): value for key, value in members.items()}
    return translate_labels({f"traefik.http.{key}": value for key, value in given.items()})


def places(found: TraefikTranslation) -> list[str]:
    """The addresses that are served."""
    return (
        []
        if found.web is None
        else [f"{route.host}{route.path}={route.port}" for route in found.web.routes if route.port]
    )


def closed(found: TraefikTranslation) -> list[str]:
    """The addresses at which requests are refused. A star stands for all paths that begin so."""
    ends = {"beginning": "*", "inside": "/*", "exact": "", "below": ""}
    routes = () if found.web is None else found.web.routes
    return [f"{route.host}{route.path}{ends[route.matches]}" for route in routes if not route.port]


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("Host(`app.example.org`)", ["app.example.org/=3000"]),
        ('Host("App.example.org") && PathPrefix("/api/")', ["app.example.org/api=3000"]),
        ("Host(`a`, `b`)", ["a/=3000", "b/=3000"]),
        ("Host(`a`) || Host(`b`) && PathPrefix(`/x`)", ["a/=3000", "b/x=3000"]),
        (
            "(Host(`a`)||Host(`b`))&&(PathPrefix(`/x`)||PathPrefix(`/y`))",
            ["a/x=3000", "a/y=3000", "b/x=3000", "b/y=3000"],
        ),
    ],
)
def test_a_rule_of_hosts_and_paths_is_read(rule: str, expected: list[str]) -> None:
    found = labelled(routers__r__rule=rule)
    assert (places(found), found.unsupported) == (expected, ())


@pytest.mark.parametrize(
    "rule",
    [
        "",
        "HostRegexp(`.+`)",
        "Host(`a`) && !PathPrefix(`/x`)",
        "Host(`a`) && Headers(`X`, `1`)",
        "PathPrefix(`/x`)",
        "Host(`a`) || PathPrefix(`/x`)",
        "Host(`a`) && Host(`b`)",
        "Host(`{sub:[a-z]+}.example`)",
        "Host(`a`",
        "Host(`a)",
        "Host(`a`) Host(`b`)",
        "(" * 5000,
        " && ".join(
            [
                "(" + " || ".join(["Host(`a`)"] * 11) + ")",
                "(" + "||".join(["PathPrefix(`/x`)"] * 11) + ")",
            ]
        ),
    ],
)
def test_any_other_rule_is_named(rule: str) -> None:
    found = labelled(routers__r__rule=rule)
    assert found.web is None
    assert found.unsupported[0].startswith("traefik.http.routers.r.rule: ")
    GOLDEN.check(f"rule {rule!r}", found.unsupported[0])


@pytest.mark.parametrize(
    "members",
    [
        {"routers__r__middlewares": "auth@file"},
        {"routers__r__middlewares": "auht"},
        {"routers__r__middlewares": "a", "middlewares__a__basicauth__users": "x"},
        {"routers__r__entrypoints": "internal"},
        {"routers__r__service": "api@internal"},
        {"routers__r__service": "other"},
        {"services__b__loadbalancer__server__port": "1"},
        {"services__app__loadbalancer__server__scheme": "fcgi"},
        {"services__app__loadbalancer__new": "x"},
        {"routers__r__tls__options": "clients@file"},
        {"routers__r__new": "x"},
        {"routers__r__middlewares[0]": "auth"},
        {"routers__r__service": "app@file"},
        {
            "routers__r__middlewares": "s",
            "middlewares__s__redirectscheme__scheme": "https",
            "middlewares__s__redirectscheme__port": "8443",
        },
        {"routers__r__middlewares": "c", "middlewares__c__chain__middlewares": "auth"},
    ],
)
def test_a_router_that_asks_for_more_is_left_out_whole(members: dict[str, str]) -> None:
    found = labelled(routers__r__rule="Host(`a`)", **members)
    assert found.web is None
    GOLDEN.check(f"labels {members}", found.unsupported[0])


REDIRECT = {
    "routers__p__rule": "Host(`a`)",
    "routers__p__entrypoints": "http",
    "routers__p__middlewares": "https-redirect",
}
SECURE = {
    "routers__s__rule": "Host(`a`)",
    "routers__s__entrypoints": "https",
    "routers__s__tls__certresolver": "le",
    "routers__s__tls__domains[0]__main": "a",
}


def test_the_usual_pair_of_routers_is_one_site() -> None:
    """The middleware of the plain one is often defined by the labels of Traefik's own service, which is
    gone.
    """
    found = labelled(**REDIRECT, **SECURE)
    assert (places(found), found.unsupported) == (["a/=3000"], ())
    assert found.web is not None
    assert not found.web.plain


def test_a_redirect_does_not_open_a_site_that_asks_for_a_password() -> None:
    own: dict[str, Any] = {**REDIRECT, "middlewares__https-redirect__redirectscheme__scheme": "https"}
    found = labelled(**own, **SECURE, routers__s__middlewares="auth@swarm")
    assert found.web is None
    assert len(found.unsupported) == 1


SITE, ADMIN = (
    {"routers__site__rule": "Host(`a`)"},
    {"routers__admin__rule": "Host(`a`) && PathPrefix(`/admin`)"},
)


def test_a_router_that_is_left_out_keeps_its_place() -> None:
    """The tutorials' way to guard a part of a site with a password."""
    found = labelled(
        **SITE, **ADMIN, routers__admin__middlewares="auth", middlewares__auth__basicauth__users="x"
    )
    assert (places(found), closed(found)) == (["a/=3000"], ["a/admin*"])
    GOLDEN.check("unhashed password on a nested path", found.unsupported[0])


@pytest.mark.parametrize(
    ("site", "admin", "expected"),
    [
        ({"priority": "100"}, {}, (["a/=3000"], [])),
        ({"priority": "100"}, {"priority": "101"}, (["a/=3000"], ["a/admin*"])),
        ({"priority": "100"}, {"priority": "high"}, (["a/=3000"], ["a/admin*"])),
        (
            {"rule": "Host(`a`) || Host(`www.a.example.org`)"},
            {},
            (["a/=3000", "www.a.example.org/=3000"], []),
        ),
        ({}, {"rule": "Host(`a`) && Path(`/metrics`)"}, (["a/=3000"], ["a/metrics"])),
        ({}, {"rule": "Host(`a`) && PathPrefix(`/x/`)"}, (["a/=3000"], ["a/x/*"])),
        ({}, {"rule": "Host(`a`) && Method(`POST`)"}, ([], [])),
        ({}, {"rule": "Host(`a`) && !ClientIP(`10.0.0.0/8`) && PathPrefix(`/x`)"}, (["a/=3000"], ["a/x*"])),
        ({"rule": "Host(`a.example.org`)"}, {"rule": "HostRegexp(`^.+\\.example\\.org$`)"}, ([], [])),
        (
            {"rule": "Host(`a.example.org`)"},
            {"rule": "HostRegexp(`^.+\\.example\\.net$`)"},
            (["a.example.org/=3000"], []),
        ),
        ({}, {"rule": "PathPrefix(`/admin`)"}, (["a/=3000"], ["a/admin*"])),
        ({"entrypoints": "web"}, {"entrypoints": "web"}, (["a/=3000"], ["a/admin*"])),
        ({"entrypoints": "websecure"}, {"entrypoints": "web"}, (["a/=3000"], [])),
    ],
)
def test_the_router_with_the_highest_priority_has_a_request(
    site: dict[str, str], admin: dict[str, str], expected: tuple[list[str], list[str]]
) -> None:
    """In Traefik that is the one with the longest rule, if nothing else is said.

    `admin` has a middleware that is not supported.
    """
    members = {f"routers__site__{key}": value for key, value in site.items()} | {
        f"routers__admin__{key}": value for key, value in admin.items()
    }
    found = labelled(**{**SITE, **ADMIN, **members}, routers__admin__middlewares="auth@file")
    assert (places(found), closed(found)) == expected


def test_a_router_of_another_service_keeps_its_place_too() -> None:
    def labels(**members: str) -> dict[str, str]:
        return {
            f"traefik.http.{key.replace('__', '.')}": value
            for key, value in {PORT: "3000", **members}.items()
        }

    shared = translate_services(
        {
            "site": labels(**SITE),
            "admin": labels(**ADMIN, routers__admin__tls__options="clients@file"),
            "late": labels(**SITE),
        }
    )
    assert (places(shared["site"]), closed(shared["site"])) == (["a/=3000"], ["a/admin*"])
    assert (shared["admin"].web, shared["late"].web) == (None, None)
    GOLDEN.check("shadowed router", shared["late"].unsupported)
    passed_on = {
        "traefik.tcp.routers.t.rule": "HostSNI(`a`)",
        "traefik.tcp.routers.t.tls.passthrough": "true",
    }
    assert places(translate_services({"site": labels(**SITE), "tcp": passed_on})["site"]) == []
    database = {"traefik.tcp.routers.t.rule": "HostSNI(`*`)", "traefik.tcp.routers.t.entrypoints": "postgres"}
    assert translate_services({"site": labels(**SITE), "db": database}) == translate_services(
        {"site": labels(**SITE)}
    ) | {"db": EMPTY_TRANSLATION}


def test_a_redirect_to_https_on_a_router_that_answers_https_lets_people_pass() -> None:
    """In Traefik this middleware only does something at port 80."""
    own = {
        "routers__r__rule": "Host(`a`)",
        "routers__r__middlewares": "s",
        "middlewares__s__redirectscheme__scheme": "https",
    }
    for points in ({"routers__r__entrypoints": "web,websecure"}, {}):
        found = labelled(**own, **points)
        assert (places(found), found.unsupported) == (["a/=3000"], ())
    alone = labelled(**own, routers__r__entrypoints="web")
    assert alone.web is None
    GOLDEN.check("redirect without an HTTPS router", alone.unsupported[0])


def test_options_that_mean_the_same_are_kept() -> None:
    found = labelled(
        routers__r__rule="Host(`a`)",
        routers__r__entryPoints="web",
        routers__r__middlewares="gz",
        middlewares__gz__compress="true",
        services__app__loadBalancer__sticky__cookie__name="x",
        services__app__loadBalancer__healthCheck__path="/",
    )
    assert found.web is not None
    assert (found.web.plain, found.web.compress, found.web.sticky) == (True, True, True)
    rpc = labelled(routers__r__rule="Host(`a`)", services__app__loadbalancer__server__scheme="h2c")
    assert rpc.web is not None
    assert rpc.web.routes[0].protocol == "h2c"


def test_a_router_that_only_leads_people_to_another_name_needs_no_service() -> None:
    found = labelled(
        routers__r__rule="Host(`a`)",
        routers__w__rule="Host(`www.a`)",
        routers__w__middlewares="bare",
        routers__w__service="noop@internal",
        middlewares__bare__redirectregex__regex="^https?://www.a/(.*)",
        middlewares__bare__redirectregex__replacement="https://a/${1}",
    )
    assert found.web is not None
    assert [(route.host, route.port, route.to) for route in found.web.routes] == [
        ("a", 3000, ""),
        ("www.a", 0, "a"),
    ]
    assert not found.unsupported


def test_the_rules_of_traefik_1_are_named() -> None:
    GOLDEN.check(
        "Traefik 1 rule",
        translate_labels({"traefik.frontend.rule": "Host:a.example", "traefik.port": "80"}).unsupported,
    )


def test_a_service_without_routers_or_that_is_switched_off_has_no_names() -> None:
    assert (
        translate_labels({"traefik.enable": "true"})
        == translate_labels({"traefik.enable": "false", "traefik.http.routers.r.rule": "Host(`a`)"})
        == EMPTY_TRANSLATION
    )


@pytest.mark.parametrize(
    "rule", ["Host(`N.test`)", "Host(`a.test`) && PathPrefix(`/N/`)", "Host(`{a:.+}.N.test`)"]
)
def test_translation_grows_linearly_with_the_routers(rule):
    def count(routers):
        rules = {f"routers__r{number}__rule": rule.replace("N", f"n{number}") for number in range(routers)}
        with count_steps() as steps:
            labelled(**rules)
        return steps

    assert not find_superlinear(count(20), count(80), factor=4)
