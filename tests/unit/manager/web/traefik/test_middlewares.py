"""Middlewares of Traefik do here what they do there, or all requests are refused."""

import pytest

from manager.web.traefik.middlewares import UnsupportedMiddleware, parse_traefik_file, translate_middlewares
from shoal_common.api.ingress.web import WebLogin, WebRules
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("traefik_label_warnings")
AUTHELIA = {
    "forwardauth.address": "http://authelia:9091/api/verify?rd=https://auth.example.org",
    "forwardauth.trustforwardheader": "true",
    "forwardauth.authresponseheaders": "Remote-User, Remote-Groups",
}
LOGIN = WebLogin(
    service="authelia",
    port=9091,
    path="/api/verify?rd=https://auth.example.org",
    headers=("Remote-User", "Remote-Groups"),
)
ANN, BOB = "ann:$apr1$abcdefgh$h9FWgUz3n9YxylKLlR5SQ/", "bob:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="
FILE = b"""
http:
  middlewares:
    local: {ipAllowList: {sourceRange: [10.0.0.0/8, 192.168.1.7/16]}}
    limit: {rateLimit: {average: 100, burst: 50}}
    zip: {compress: {}}
    safe:
      headers:
        stsSeconds: 63072000
        stsIncludeSubdomains: true
        contentTypeNosniff: true
        accessControlMaxAge: 100
        hostsProxyHeaders: [X-Forwarded-Host]
        customResponseHeaders: {Server: "", X-Robots-Tag: none}
    all: {chain: {middlewares: [limit, local, safe, zip]}}
"""


def nest_aliases(template):
    levels = (f"a{level}: &a{level} {template.replace('*', f'*a{level - 1}')}" for level in range(1, 40))
    return "\n".join(("a0: &a0 {a: b}", *levels, "http: {middlewares: {m: *a39}}")).encode()


@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    "data",
    [
        nest_aliases("{a: *, b: *}"),
        nest_aliases("{<<: [*, *]}"),
        nest_aliases("{a: {a: *}}"),
        b"http: {middlewares: &m {a: *m}}",
        b"- " * 500_000,
    ],
    ids=["doubled", "merged", "deep", "circular", "nested"],
)
def test_file_that_expands_too_far_is_rejected(data):
    with pytest.raises(ValueError, match="aliases expanded"):
        parse_traefik_file(data)


def test_file_can_share_options_through_aliases():
    data = b"http: {middlewares: {a: &limit {rateLimit: {average: 5}}, b: {<<: *limit}}}"
    assert parse_traefik_file(data).middlewares["b@file"] == {"ratelimit.average": "5"}


@pytest.mark.timeout(60)
def test_chains_that_repeat_each_other_are_refused():
    chains = {f"m{level}": {"chain.middlewares": f"m{level + 1}," * 20} for level in range(9)}
    with pytest.raises(UnsupportedMiddleware, match="at most"):
        translate_middlewares(["m0"], {**chains, "m9": {"compress": "true"}})


def done(**members: str) -> WebRules | None:
    """What one middleware does."""
    return translate_middlewares(
        ["a"], {"a": {key.replace("__", "."): value for key, value in members.items()}}
    ).rules


def test_another_service_may_define_who_signs_people_on() -> None:
    for name in ("authelia", "authelia@docker", "authelia@swarm"):
        assert translate_middlewares([name], {"authelia": AUTHELIA}).rules == WebRules(login=LOGIN)


def test_a_file_of_traefik_has_the_same_options_as_labels() -> None:
    found = translate_middlewares(["all@file"], parse_traefik_file(FILE).middlewares)
    assert found.compress
    assert found.rules == WebRules(
        allow=("10.0.0.0/8", "192.168.0.0/16"),
        most=1050,
        preflight=("Access-Control-Max-Age: 100",),
        response=(
            "X-Content-Type-Options: nosniff",
            "server: ",
            "x-robots-tag: none",
            "Strict-Transport-Security: max-age=63072000; includeSubDomains",
        ),
    )


@pytest.mark.parametrize(
    ("members", "rules"),
    [
        (
            {"forwardauth__address": "https://auth.example.org/"},
            {"login": WebLogin(service="auth.example.org")},
        ),
        ({"forwardauth__address": "http://auth"}, {"login": WebLogin(service="auth", port=80)}),
        ({"basicauth__users": f"{ANN},{BOB}"}, {"users": (ANN, BOB)}),
        (
            {"basicauth__users": ANN, "basicauth__removeheader": "true"},
            {"users": (ANN,), "request": ("Authorization: ",)},
        ),
        ({"stripprefix__prefixes": "/api, v1/"}, {"strip": ("/api", "/v1")}),
        ({"stripprefix__prefixes[0]": "/api", "stripprefix__prefixes[1]": "/v1"}, {"strip": ("/api", "/v1")}),
        ({"addprefix__prefix": "/x"}, {"add": "/x"}),
        ({"ratelimit__average": "600", "ratelimit__period": "1m"}, {"most": 101}),
        ({"headers__customrequestheaders__x-a": "b"}, {"request": ("x-a: b",)}),
        (
            {
                "headers__accesscontrolalloworiginlist": "https://a.example, https://b.example",
                "headers__accesscontrolallowmethods": "GET,PUT",
                "headers__addvaryheader": "true",
            },
            {
                "origins": ("https://a.example", "https://b.example"),
                "preflight": ("Access-Control-Allow-Methods: GET,PUT", "Access-Control-Max-Age: 0"),
                "response": ("Vary: Origin",),
            },
        ),
        ({"headers__framedeny": "true"}, {"response": ("X-Frame-Options: DENY",)}),
    ],
)
def test_the_usual_ones_are_read(members: dict[str, str], rules: dict[str, object]) -> None:
    assert done(**members) == WebRules(**rules)


@pytest.mark.parametrize(
    "members",
    [
        {"basicauth__users": "a:b"},
        {"basicauth__users": f"{ANN},bob:$2y$05$abcdefghijklmnopqrstuuABCDEFGHIJKLMNOPQRSTUVWXYZabcde"},
        {"basicauth__usersfile": "/run/secrets/users"},
        {"basicauth__users": ANN, "basicauth__headerfield": "X-User"},
        {"ipallowlist__sourcerange": "10.0.0.0/8", "ipallowlist__ipstrategy__depth": "1"},
        {"ipallowlist__sourcerange": ""},
        {"ipallowlist__sourcerange": "x"},
        {"forwardauth__address": ""},
        {"forwardauth__address": "https://auth:9091/"},
        {"forwardauth__address": "http://auth:99999/"},
        {"forwardauth__address": "http://auth/", "forwardauth__forwardbody": "true"},
        {"forwardauth__address": "http://auth/", "forwardauth__authresponseheadersregex": "^(X|Y)"},
        {"ratelimit__average": "5", "ratelimit__period": "1m"},
        {"ratelimit__average": "x"},
        {"headers__allowedhosts": "a"},
        {"headers__accesscontrolalloworiginlistregex": ".*"},
        {"headers__customresponseheaders__a b": "c"},
        {"plugin__bouncer__enabled": "true"},
        {"compress": "true", "basicauth__users": "a:b"},
        {"chain__middlewares": "a"},
        {},
    ],
)
def test_what_is_not_understood_is_refused(members: dict[str, str]) -> None:
    with pytest.raises(UnsupportedMiddleware):
        done(**members)


def test_a_file_that_asks_all_clients_for_certificates_is_refused() -> None:
    strict = b"\ntls: {options: {default: {clientAuth: {clientAuthType: RequireAndVerifyClientCert}}}}"
    with GOLDEN.raises(ValueError, "client certificates in the default TLS options"):
        parse_traefik_file(FILE + strict)
    assert parse_traefik_file(FILE + strict.replace(b"default", b"clients")).middlewares


def test_a_path_that_changes_before_the_question_is_refused() -> None:
    strip = {"stripprefix.prefixes": "/api"}
    assert translate_middlewares(["b", "a"], {"a": strip, "b": AUTHELIA}).rules
    with GOLDEN.raises(UnsupportedMiddleware, "middleware after a path rewrite"):
        translate_middlewares(["a", "b"], {"a": strip, "b": AUTHELIA})


@pytest.mark.parametrize(
    ("regex", "replacement", "led"),
    [
        (r"^https?://example\.org/(.*)", "https://www.example.org/${1}", "www.example.org"),
        (r"^https:\/\/example.org\/(.+)$", "https://www.example.org/$1", "www.example.org"),
        (r"^https://www\.(.*)", "https://${1}", ""),
        (r"^https://example\.org/$", "https://example.org/admin/", None),
        (r"^https://(.*)/card", "https://${1}/dav", None),
    ],
)
def test_one_host_name_leads_to_another(regex: str, replacement: str, led: str | None) -> None:
    defined = {"a": {"redirectregex.regex": regex, "redirectregex.replacement": replacement}}
    if led is None:
        with pytest.raises(UnsupportedMiddleware):
            translate_middlewares(["a"], defined)
        return
    found = translate_middlewares(["a"], defined)
    assert found.get_redirect_target("example.org") == led
    assert found.get_redirect_target("www.example.org") == ("" if led else "example.org")
