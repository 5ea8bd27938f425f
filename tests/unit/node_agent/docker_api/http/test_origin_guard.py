"""No web page can use the API; every program can."""

import pytest

from node_agent.docker_api.http.origin_guard import (
    OriginGuard,
    collect_hostnames,
    detect_cross_origin,
    is_allowed_host,
    parse_host_header,
)
from shoal_common.api.errors import Forbidden
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code


def names() -> frozenset[str]:
    hosts = (
        "127.0.0.1 localhost\n127.0.1.1 node1.example.org node1 # by the installer\n10.0.0.5 docker-host\n"
    )
    return collect_hostnames(
        ("node1", "Given"), hosts=hosts, resolv_conf="nameserver 10.0.0.1\nsearch corp.example\n"
    )


def sent(*fields: tuple[str, str], host: str = "localhost:2375") -> Headers:
    return Headers([("Host", host), *fields])


ORIGIN = ("Origin", "http://evil.example")
PROGRAMS = {
    "docker and curl": sent(),
    "a websocket client that sends its own address": sent(
        ("Origin", "http://localhost:2375"), ("Upgrade", "websocket")
    ),
    "Portainer, for a page of its own by https": sent(
        ("Origin", "https://portainer.example"), ("Sec-Fetch-Site", "same-origin")
    ),
    "an older Portainer, by http": sent(
        ("Origin", "http://portainer.example:9000"), ("X-Forwarded-For", "10.0.0.7")
    ),
    "a person who types the address": sent(("Sec-Fetch-Site", "none")),
}
PAGES = {
    "a form that posts": sent(ORIGIN, ("Sec-Fetch-Site", "cross-site")),
    "an image": sent(("Sec-Fetch-Site", "cross-site")),
    "one from another port here": sent(("Origin", "http://localhost:8000"), ("Sec-Fetch-Site", "same-site")),
    "one in an older browser": sent(ORIGIN),
    "a file or a sandbox": sent(("Origin", "null")),
    "a websocket": sent(ORIGIN, ("Connection", "Upgrade"), ("Upgrade", "websocket")),
    "a question whether it may set headers": sent(
        ORIGIN, ("Access-Control-Request-Headers", "x-forwarded-for")
    ),
}


@pytest.mark.parametrize("headers", PROGRAMS.values(), ids=PROGRAMS)
def test_programs_are_served(headers: Headers) -> None:
    OriginGuard().check_request(headers, is_unix=False, is_plain_tcp=True)


@pytest.mark.parametrize("headers", PAGES.values(), ids=PAGES)
@pytest.mark.parametrize("is_plain", [True, False], ids=["tcp", "tls"])
def test_pages_are_not_with_a_certificate_in_the_browser_neither(headers: Headers, is_plain: bool) -> None:
    with raises_code(Forbidden, "cross_origin_request"):
        OriginGuard().check_request(headers, is_unix=False, is_plain_tcp=is_plain)


def test_what_is_passed_on_to_a_unix_socket_counts_only_where_the_browser_says_so() -> None:
    assert detect_cross_origin(sent(("Origin", "http://portainer.example:9000")), is_unix=True) == ""
    assert detect_cross_origin(PAGES["a form that posts"], is_unix=True) == "http://evil.example"
    assert detect_cross_origin(PAGES["a websocket"], is_unix=True) == "http://evil.example"


@pytest.mark.parametrize(
    "host",
    [
        *(
            "localhost",
            "LOCALHOST.",
            "127.0.0.1",
            "10.1.2.3",
            "::1",
            "fe80::1%eth0",
            "x.localhost",
            "host.docker.internal",
        ),
        *("node1", "node1.corp.example", "node1.example.org", "docker-host", "given", ""),
    ],
)
def test_addresses_and_names_of_this_host_are_ours(host: str) -> None:
    assert is_allowed_host(host.lower().rstrip("."), names)


@pytest.mark.parametrize(
    "host",
    ["evil.example", "node1.evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "other"],
)
def test_other_names_are_not_as_a_page_could_lead_them_here(host: str) -> None:
    assert not is_allowed_host(host, names)


def test_over_plain_tcp_a_foreign_name_is_refused_with_the_way_to_allow_it() -> None:
    rebound = sent(
        ("Origin", "http://evil.example:2375"), ("Sec-Fetch-Site", "same-origin"), host="evil.example:2375"
    )
    with raises_code(Forbidden, "host_not_allowed"):
        OriginGuard().check_request(rebound, is_unix=False, is_plain_tcp=True)
    OriginGuard().check_request(rebound, is_unix=False, is_plain_tcp=False)
    OriginGuard().check_request(sent(host="api.moby.localhost"), is_unix=True, is_plain_tcp=False)


def test_a_host_header_is_taken_apart() -> None:
    assert [parse_host_header(host) for host in ("a:1", "[::1]:2375", "[::1]", "A.", "")] == [
        "a",
        "::1",
        "::1",
        "a",
        "",
    ]
