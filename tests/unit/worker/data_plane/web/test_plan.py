"""What a node's proxy holds for the host names of services."""

from collections.abc import Collection
from random import Random

from shoal_common.api.ingress.web import WebCertificate, WebProxyConfig, WebRoute, WebSite
from testkit.certificates import self_signed
from worker.data_plane.web.plan import (
    ACME_ACCOUNT_KEY,
    SITES_MAP,
    STICKY_MAP,
    TOKENS_MAP,
    USERS_MAP,
    block_oversized_routes,
    build_console_ca_bundle,
    build_proxy_maps,
    diff_sticky_entries,
    to_certificate_file,
)

PEM = b"-----BEGIN CERTIFICATE-----\nMII=\n-----END CERTIFICATE-----\n\n"


def site(
    *places: str, port: int = 30000, plain: bool = False, users: tuple[str, ...] = (), compress: bool = False
) -> WebSite:
    routes = tuple(
        WebRoute(host=host, path=f"/{path}", port=80)
        for place in places
        for host, _, path in [place.partition("/")]
    )
    return WebSite(routes=routes, ports={80: port}, plain=plain, users=users, compress=compress)


def sites_of(*sites: WebSite, secured: Collection[str] = ()) -> dict[str, str]:
    return build_proxy_maps(sites, WebProxyConfig(), tls_hosts=secured)[SITES_MAP]


def port_of(sites: dict[str, str], asked: str) -> str:
    """What HAProxy finds: the value of the longest key with which the request begins, or of the wildcard."""
    host, _, path = asked.partition("/")
    for name in (host, f"*.{host.partition('.')[2]}"):
        if fitting := [key for key in sites if f"{name}/{path}?".startswith(key)]:
            return sites[max(fitting, key=len)]
    return ""


def test_a_path_takes_what_is_below_it_and_api_does_not_take_apix() -> None:
    sites = sites_of(site("app.example.org"), site("app.example.org/api", port=30001))
    expected = {
        "": "30000",
        "api": "30001",
        "api/": "30001",
        "api/v1": "30001",
        "apix": "30000",
        "ap": "30000",
    }
    assert {path: port_of(sites, f"app.example.org/{path}") for path in expected} == expected


def test_a_name_with_paths_only_does_not_fall_to_the_wildcard_beside_it() -> None:
    sites = sites_of(site("*.example.org"), site("app.example.org/api", port=30001))
    expected = {
        "app.example.org/": "0",
        "app.example.org/api": "30001",
        "b.example.org/api": "30000",
        "example.org/": "",
    }
    assert {asked: port_of(sites, asked) for asked in expected} == expected


def test_an_entry_that_is_too_long_for_haproxy_is_closed() -> None:
    places = {"app.example.org/": "30000", "app.example.org/admin?": f"30001^{'x' * 100}"}
    assert block_oversized_routes(places, 100) == (
        places | {"app.example.org/admin?": "0"},
        ["app.example.org/admin"],
    )
    assert block_oversized_routes(places, 200) == (places, [])


def test_the_console_has_its_whole_name_beside_a_wildcard() -> None:
    answers = WebProxyConfig(console="console.example.org")
    held = build_proxy_maps([site("*.example.org")], answers, tls_hosts=["*.example.org"])[SITES_MAP]
    assert port_of(held, "console.example.org/services") == "1:secure;:console"
    assert port_of(held, "app.example.org/services") == "30000:secure"


def test_a_closed_route_keeps_its_place_also_for_paths_that_nobody_understands() -> None:
    """HAProxy asks for `..` if a path is invalid or leads upwards."""
    closed = [
        WebRoute(host="app.example.org", path="/admin", matches="beginning"),
        WebRoute(host="app.example.org", path="/metrics", matches="exact"),
    ]
    sites = sites_of(site("app.example.org", "free.example.org"), WebSite(routes=tuple(closed)))
    expected = {
        "": "30000",
        "admin": "0",
        "admin.php": "0",
        "admin/x": "0",
        "metrics": "0",
        "metrics/x": "30000",
        "..": "0",
    }
    assert {path: port_of(sites, f"app.example.org/{path}") for path in expected} == expected
    assert port_of(sites, "free.example.org/..") == "30000", "all of it is one service's"


def test_a_path_is_looked_up_decoded() -> None:
    sites = sites_of(site("app.example.org/m%C3%BCnchen%20s"))
    assert port_of(sites, "app.example.org/münchen+s") == "30000"


def test_https_is_asked_for_once_there_is_a_certificate() -> None:
    both = [
        site("app.example.org"),
        site("old.example.org", port=30001, plain=True),
        site("new.example.org", port=30002),
    ]
    assert sites_of(*both, secured={"app.example.org", "old.example.org"}) == {
        "app.example.org/": "30000:secure",
        "old.example.org/": "30001:plain",
        "new.example.org/": "30002",
    }
    every = {
        "app.example.org/": "30000:secure",
        "*.example.org/": "30000:secure",
        "a.b.example.org/": "30000",
        "example.org/": "30000",
    }
    assert sites_of(*map(site, (place.rstrip("/") for place in every)), secured={"*.example.org"}) == every


def test_passwords_hold_for_the_service_that_asks_for_them() -> None:
    held = build_proxy_maps(
        [site("app.example.org", users=("aa", "bb"), compress=True), site("open.example.org", port=30001)],
        WebProxyConfig(),
    )
    assert held[SITES_MAP] == {"app.example.org/": "30000;:locked:compressed", "open.example.org/": "30001"}
    assert held[USERS_MAP] == {"30000.aa": "1", "30000.bb": "1"}


def test_a_certificate_has_another_file_when_its_content_changes() -> None:
    first, again, renewed = (
        to_certificate_file(WebCertificate(names=("app.example.org",), pem=pem))
        for pem in (PEM, PEM, PEM + b"x")
    )
    assert (first.file == again.file, first.file == renewed.file, first.names) == (
        True,
        False,
        ("app.example.org",),
    )
    assert b"\n\n" not in first.pem, "HAProxy takes an empty line for the end of the command"
    assert "MII" not in repr(first)


def test_a_ca_is_answered_with_the_account() -> None:
    assert build_proxy_maps([], WebProxyConfig(thumbprint="abc"))[TOKENS_MAP] == {ACME_ACCOUNT_KEY: "abc"}
    assert build_proxy_maps([], WebProxyConfig())[TOKENS_MAP] == {}


def test_a_certificate_that_cannot_be_read_vouches_for_no_other_node() -> None:
    for pem, vouches in ((PEM, False), (b"", False), (self_signed("console.example.org"), True)):
        certificate = WebCertificate(names=("*.example.org",), pem=pem)
        answers = WebProxyConfig(console="console.example.org", certificates=(certificate,))
        assert bool(build_console_ca_bundle(answers)) is vouches


def test_sticky_changes_keep_every_index_usable():
    rng, slots = Random(1), {1, 2, 3}
    entries = dict(build_proxy_maps((), WebProxyConfig(), {80: slots})[STICKY_MAP])
    for _ in range(100):
        before, slots = slots, slots ^ set(rng.sample(range(1, 12), 3)) or {1}
        for key, value in diff_sticky_entries(entries, {80: before}, {80: slots}):
            entries[key] = value
            if not value:
                del entries[key]
            assert all(entries[f"80/{index}"] in entries for index in range(int(entries["80"])))
        full = build_proxy_maps((), WebProxyConfig(), {80: slots})[STICKY_MAP]
        assert (entries.keys(), sorted(entries.values())) == (full.keys(), sorted(full.values()))
