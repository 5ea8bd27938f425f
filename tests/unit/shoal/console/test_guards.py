"""Who may speak to the console: good and bad input for each guard."""

from itertools import count

import pytest

from shoal.console.guards import (
    CODE_TTL,
    MAX_CODE_ATTEMPTS,
    AccessGuard,
    Browser,
    build_content_security_policy,
    parse_hostname,
)
from tests.unit.manager.assertions import assert_wording

HOST = "127.0.0.1:7380"
OURS = {"Host": HOST, "Origin": f"http://{HOST}", "Sec-Fetch-Site": "same-origin"}


def guards(*, tls: bool = False) -> AccessGuard:
    words, codes = count(1), count(123456)
    return AccessGuard(lambda: f"word-{next(words)}", tls=tls, generate_code=lambda: f"{next(codes)}")


@pytest.mark.parametrize(
    "host", [HOST, "localhost:7380", "[::1]:7380", "127.0.0.1:9999", "localhost", "LOCALHOST:1"]
)
def test_a_name_of_this_machine_is_taken_with_any_port(host: str) -> None:
    assert guards().check_request({"Host": host, "Sec-Fetch-Site": "none"}, is_mutating=False) is None


@pytest.mark.parametrize(
    "host",
    [
        "evil.example:7380",
        "127.0.0.1.evil.example",
        "10.0.0.1:7380",
        "",
        "[::2]:7380",
        "localhost.evil.example",
    ],
)
def test_another_name_is_refused_since_dns_can_lead_it_here(host: str) -> None:
    refusal = guards().check_request({"Host": host, "Sec-Fetch-Site": "same-origin"}, is_mutating=False)
    assert refusal is not None
    assert refusal.status == 421


@pytest.mark.parametrize("changes", [True, False])
def test_our_own_page_may_ask(changes: bool) -> None:
    assert guards().check_request(OURS, is_mutating=changes) is None


@pytest.mark.parametrize(
    "origin",
    [
        "http://127.0.0.1:8080",
        "http://127.0.0.1",
        "https://127.0.0.1:7380",
        "http://localhost:7380",
        "null",
        "",
        "http://evil.example",
    ],
)
def test_a_page_of_another_origin_is_refused(origin: str) -> None:
    refusal = guards().check_request({**OURS, "Origin": origin}, is_mutating=False)
    assert refusal is not None
    assert refusal.status == 403


@pytest.mark.parametrize("site", ["cross-site", "same-site"])
def test_what_the_browser_says_of_another_site_is_enough(site: str) -> None:
    refusal = guards().check_request({"Host": HOST, "Sec-Fetch-Site": site}, is_mutating=False)
    assert refusal is not None
    assert refusal.status == 403


def test_a_change_without_an_origin_is_refused() -> None:
    refusal = guards().check_request({"Host": HOST}, is_mutating=True)
    assert refusal is not None
    assert refusal.status == 403


def test_a_link_with_a_token_may_be_anywhere() -> None:
    assert (
        guards().check_request(
            {"Host": HOST, "Sec-Fetch-Site": "cross-site"}, is_mutating=False, allow_cross_site=True
        )
        is None
    )


def test_a_token_is_good_for_one_browser() -> None:
    now = guards()
    first, second = now.issue_token(), now.issue_token()
    assert now.redeem_token(first) is None
    again = now.redeem_token(first)
    assert again is not None
    assert again.status == 403
    assert "already been used" in again.text
    assert now.redeem_token(second) is None


@pytest.mark.parametrize("token", ["", "word-1", "wört"])  # word-1 is what a cookie holds
def test_what_is_no_token_is_refused(token: str) -> None:
    now = guards()
    now.sign_in("", "", now=0)
    now.issue_token()
    refusal = now.redeem_token(token)
    assert refusal is not None
    assert "Invalid token" in refusal.text


def test_each_browser_has_a_cookie_of_one_port() -> None:
    now = guards()
    laptop, phone = now.sign_in("", "127.0.0.1", now=1), now.sign_in("", "10.0.0.7", now=2)
    name = now.get_cookie_name(HOST)
    assert name == "shoal-console-7380"
    assert now.find_browser({name: laptop}, HOST) == Browser(1, "Unknown browser", "127.0.0.1", 1)
    assert now.find_browser({name: phone}, HOST) == Browser(2, "Unknown browser", "10.0.0.7", 2)
    for cookies, host in (
        ({name: laptop}, "127.0.0.1:7381"),
        ({name: "word-9"}, HOST),
        ({name: "\udcff"}, HOST),
        ({}, HOST),
    ):
        assert now.find_browser(cookies, host) is None
        assert_wording("console", "not signed in", now.explain_unauthenticated(cookies, host).text)


def test_a_browser_that_was_signed_out_is_told_so_and_others_stay() -> None:
    now = guards()
    name, laptop, phone = now.get_cookie_name(HOST), now.sign_in("", "", now=1), now.sign_in("", "", now=2)
    assert now.sign_out(2)
    assert not now.sign_out(2)
    assert now.find_browser({name: phone}, HOST) is None
    assert "signed out" in now.explain_unauthenticated({name: phone}, HOST).text
    assert now.browsers == [now.find_browser({name: laptop}, HOST)]


def test_a_code_is_good_once_and_however_it_is_typed() -> None:
    now = guards()
    assert now.redeem_code("123456", now=0) is not None  # there is none yet
    code = now.issue_code(now=0)
    assert now.redeem_code(f" {code[:3]} {code[3:]} ", now=1) is None
    assert now.redeem_code(code, now=1) is not None


def test_a_code_ends_with_its_time_with_the_next_one_and_after_few_tries() -> None:
    now = guards()
    assert now.redeem_code(now.issue_code(now=0), now=CODE_TTL) is not None
    first, second = now.issue_code(now=0), now.issue_code(now=0)
    assert now.redeem_code(first, now=1) is not None
    for wrong in ("", "wört", "000000", "1" * 1000)[: MAX_CODE_ATTEMPTS - 1]:
        assert now.redeem_code(wrong, now=1) is not None
    assert now.redeem_code(second, now=1) is not None
    last = now.issue_code(now=0)
    for _ in range(MAX_CODE_ATTEMPTS - 1):
        assert now.redeem_code("000000", now=1) is not None
    assert now.redeem_code(last, now=1) is None


def test_with_tls_the_certificate_says_the_name_and_the_origin_is_https() -> None:
    headers = {"Host": "swarm.example", "Origin": "https://swarm.example"}
    assert guards(tls=True).check_request(headers, is_mutating=True) is None
    assert (
        guards(tls=True).check_request({**headers, "Origin": "http://swarm.example"}, is_mutating=True)
        is not None
    )


@pytest.mark.parametrize(
    ("host", "name"), [("[::1]:80", "::1"), ("[::1]", "::1"), ("a:1", "a"), ("A", "a"), ("", "")]
)
def test_the_name_in_host(host: str, name: str) -> None:
    assert parse_hostname(host) == name


def test_the_policy_lets_no_script_in_but_our_files() -> None:
    rules = dict(rule.strip().split(" ", 1) for rule in build_content_security_policy("N").split(";"))
    assert rules["default-src"] == "'none'"
    assert rules["script-src"] == "'self'"
    assert "unsafe" not in build_content_security_policy("N")
