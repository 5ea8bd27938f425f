"""A web address means one place, however it was typed or pasted."""

import pytest

from shoal_common.text.hostnames import parse_route_url
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("hostname_errors")


@pytest.mark.parametrize(
    ("written", "host", "path"),
    [
        ("app.example.org", "app.example.org", "/"),
        (" https://App.Example.ORG.:443/ ", "app.example.org", "/"),
        ("http://app.example.org:80/api/v1/", "app.example.org", "/api/v1"),
        ("Äpfel.example/Größe", "xn--pfel-koa.example", "/Gr%C3%B6%C3%9Fe"),
        ("xn--pfel-koa.example/Gr%C3%B6%C3%9Fe", "xn--pfel-koa.example", "/Gr%C3%B6%C3%9Fe"),
        ("straße.example", "xn--strae-oqa.example", "/"),
        ("*.Example.org", "*.example.org", "/"),
        ("localhost", "localhost", "/"),
        ("app.example.org/api/*", "app.example.org", "/api"),
        ("app.example.org/*", "app.example.org", "/"),
    ],
)
def test_one_place_has_one_form(written: str, host: str, path: str) -> None:
    assert parse_route_url(written) == (host, path)


@pytest.mark.parametrize(
    "written",
    [
        "",
        "*",
        "a.*.example.org",
        "my_app.example.org",
        "a" * 64 + ".example",
        "app example.org",
        "10.0.0.1",
        "[::1]/api",
        "app.example.org:8443",
        "ftp://app.example.org",
        "app.example.org/api?x=1",
        "app.example.org/../etc",
        "app.example.org/" + "a" * 1024,
    ],
)
def test_what_no_browser_asks_for_is_refused(written: str) -> None:
    with GOLDEN.raises(ValueError, repr(written)):
        parse_route_url(written)
