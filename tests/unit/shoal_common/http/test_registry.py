"""Registries are asked as Docker asks them: with patience for what passes, and with credentials for those
alone that they are for.
"""

import io
from collections.abc import Iterator, Sequence
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from shoal_common.http.proxies import should_bypass_proxy
from shoal_common.http.registry import (
    Credentials,
    NotInRegistry,
    RawManifest,
    RegistryBusy,
    RegistryClient,
    RegistryEndpoint,
    RegistryError,
    RegistryUnreachable,
)
from testkit.assertions import GoldenTable
from testkit.servers.fake_registry import (
    CannedResponse,
    FakeRegistry,
    RegistryRequest,
    bare_registry,
    fake_registry,
)

GOLDEN = GoldenTable("registry_errors")
ME = Credentials("me", "secret")
BASIC = "Basic bWU6c2VjcmV0"


@pytest.fixture
def registry() -> Iterator[FakeRegistry]:
    with fake_registry() as one:
        yield one


@pytest.fixture
def bare() -> Iterator[FakeRegistry]:
    with bare_registry() as one:
        yield one


@pytest.fixture
def pauses() -> list[float]:
    return []


def client(
    registry: FakeRegistry, pauses: list[float], credentials: Credentials = ME, **more: Any
) -> RegistryClient:
    return RegistryClient(RegistryEndpoint(registry.url), "app", credentials, sleep=pauses.append, **more)


def once(*troubles: CannedResponse, method: str = "GET") -> Any:
    """The first requests meet these."""
    left = list(troubles)
    return lambda asked: left.pop(0) if left and asked.method == method else None


def behind_a_token(
    registry: FakeRegistry, realm: str, *, good_for: int = 1000, scope: str = "repository:app:pull"
) -> None:
    """Each token opens the registry so many times. `scope`: what the registry calls what was asked for."""
    numbers, uses, tokens = count(1), dict[str, int](), set[str]()

    def check(asked: RegistryRequest) -> CannedResponse | None:
        if asked.path.startswith("/token"):
            tokens.add(token := f"t{next(numbers)}")
            return CannedResponse(200, body=b'{"access_token": "%s"}' % token.encode())
        shown = asked.authorization.removeprefix("Bearer ")
        uses[shown] = uses.get(shown, 0) + 1
        if shown in tokens and uses[shown] <= good_for:
            return None
        return CannedResponse(
            401, {"WWW-Authenticate": f'Bearer realm="{realm}",service="s",scope="{scope}"'}
        )

    registry.fault_hook = check


# -- what passes ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("troubles", "expected"),
    [
        ([CannedResponse(429, {"Retry-After": "7"})], [7.0]),
        (
            [
                CannedResponse(
                    503,
                    {"Retry-After": "Tue, 22 Dec 2026 10:00:09 GMT", "Date": "Tue, 22 Dec 2026 10:00:00 GMT"},
                )
            ],
            [9.0],
        ),
        (
            [CannedResponse(429), CannedResponse(408), CannedResponse(500), CannedResponse(502)],
            [0.5, 1, 2, 4],
        ),
    ],
)
def test_a_busy_registry_is_asked_again_when_it_says(
    registry: FakeRegistry, pauses: list[float], troubles: Sequence[CannedResponse], expected: Sequence[float]
) -> None:
    digest = registry.add_image("1", b"layer")
    registry.fault_hook = once(*troubles)
    assert client(registry, pauses).fetch_manifest("1").digest == digest
    assert pauses == expected


def test_who_is_to_wait_for_hours_is_told_so(registry: FakeRegistry, pauses: list[float]) -> None:
    words = b'{"errors": [{"code": "TOOMANYREQUESTS", "message": "You have reached your pull rate limit"}]}'
    registry.fault_hook = lambda _: CannedResponse(429, {"Retry-After": "21600"}, words)
    with pytest.raises(RegistryBusy, match="toomanyrequests: You have reached your pull rate limit"):
        client(registry, pauses).fetch_manifest("1")
    registry.fault_hook = lambda _: CannedResponse(503)
    with pytest.raises(RegistryBusy, match="503"):
        client(registry, pauses).fetch_manifest("1")
    assert pauses == [0.5, 1, 2, 4]


def test_one_in_trouble_is_not_waited_for_if_others_can_be_asked(
    registry: FakeRegistry, pauses: list[float]
) -> None:
    registry.fault_hook = lambda _: CannedResponse(503)
    with pytest.raises(RegistryBusy):
        client(registry, pauses, has_fallback=True).fetch_manifest("1")
    assert pauses == []


def test_a_layer_that_breaks_off_goes_on_at_its_next_byte(
    registry: FakeRegistry, pauses: list[float]
) -> None:
    layer = bytes(range(256)) * 40
    digest = registry.add_image("1", layer)
    [path] = [path for path, content in registry.content.items() if content == layer]
    registry.truncate_after = [1000, 0, 3000]
    assert b"".join(client(registry, pauses).stream_blob(path.rpartition("/")[2], len(layer))) == layer
    assert registry.count("GET", path) == 4
    assert len(pauses) == 3
    registry.truncate_after = [0] * 5
    with pytest.raises(RegistryError, match=r"\b0 bytes"):
        list(client(registry, pauses).stream_blob(path.rpartition("/")[2]))
    assert digest


def test_a_push_that_outlives_its_token_gets_another(bare: FakeRegistry, pauses: list[float]) -> None:
    behind_a_token(bare, "/token", good_for=3)
    pushing = client(bare, pauses, actions="pull,push")
    for number in range(4):
        assert not pushing.has_blob(f"sha256:{number}")
        pushing.put_blob(f"sha256:{number}", 3, lambda: io.BytesIO(b"abc"))
    pushing.put_manifest("1", RawManifest("x", b"{}"))
    uploads = [asked for asked in bare.asked if asked.method == "PUT" and "uploads" in asked.path]
    assert uploads[0].path.endswith("uploads/1?state=a%2Fb&digest=sha256%3A0")
    assert bare.content["app/blobs/uploads/1"] == b"abc"


# -- where it leads ------------------------------------------------------------------------------------------
def test_a_token_address_may_have_a_query(bare: FakeRegistry, pauses: list[float]) -> None:
    bare.add_image("1", b"")
    behind_a_token(bare, f"{bare.url}/token?account=x")
    client(bare, pauses).fetch_manifest("1")
    [asked] = [one for one in bare.asked if "token" in one.path]
    assert (asked.path, asked.authorization) == (
        "/token?account=x&service=s&scope=repository%3Aapp%3Apull",
        BASIC,
    )
    behind_a_token(bare, "/token", scope="repository:other/app:pull")
    client(bare, pauses).fetch_manifest("1")
    assert bare.asked[-2].path == "/token?service=s&scope=repository%3Aother%2Fapp%3Apull"


@pytest.mark.parametrize(
    "challenge",
    [
        'Basic realm="x", Bearer realm="/token",service="s"',
        'bearer Realm=/token, service=s, Basic realm="x"',
        'Basic realm="x"',
    ],
)
def test_a_registry_may_offer_several_ways_to_say_who_one_is(
    bare: FakeRegistry, pauses: list[float], challenge: str
) -> None:
    bare.add_image("1", b"")

    def check(asked: RegistryRequest) -> CannedResponse | None:
        if "token" in asked.path:
            return CannedResponse(200, body=b'{"token": "t"}')
        return None if asked.authorization else CannedResponse(401, {"WWW-Authenticate": challenge})

    bare.fault_hook = check
    client(bare, pauses).fetch_manifest("1")
    assert bare.asked[-1].authorization == (BASIC if "oken" not in challenge else "Bearer t")


def test_an_identity_token_is_exchanged_and_a_registry_token_shown(
    bare: FakeRegistry, pauses: list[float]
) -> None:
    bare.add_image("1", b"")
    behind_a_token(bare, "/token")
    client(bare, pauses, Credentials(identity_token="i")).fetch_manifest("1")
    assert [one.method for one in bare.asked if "token" in one.path] == ["POST"]
    client(bare, pauses, Credentials(registry_token="t1")).fetch_manifest("1")
    assert bare.asked[-1].authorization == "Bearer t1"
    assert sum("token" in one.path for one in bare.asked) == 1


def test_a_redirect_on_the_registry_keeps_the_token_and_one_to_another_host_does_not(
    bare: FakeRegistry, pauses: list[float]
) -> None:
    digest = bare.add_image("1", b"")
    with bare_registry() as other:
        other.content = dict(bare.content)
        behind_a_token(bare, "/token")
        check = bare.fault_hook
        for place, asked in (
            (f"/v2/app/manifests/{digest}", bare.asked),
            (f"{other.url}/v2/app/manifests/1", other.asked),
        ):
            moved = CannedResponse(307, {"Location": place})
            bare.fault_hook = lambda one, moved=moved: (
                check(one) or (moved if one.path.endswith("/1") else None)
            )
            assert client(bare, pauses).fetch_manifest("1").digest == digest
            assert bool(asked[-1].authorization) == (asked is bare.asked)
        moved = CannedResponse(202, {"Location": f"{other.url}/upload"})
        bare.fault_hook = lambda one: check(one) or (moved if one.method == "POST" else None)
        client(bare, pauses).put_blob("sha256:1", 1, lambda: io.BytesIO(b"x"))
        assert (other.asked[-1].method, other.asked[-1].authorization) == ("PUT", "")
        other.fault_hook = lambda _: CannedResponse(401, {"WWW-Authenticate": "Basic realm=x"})
        bare.fault_hook = lambda one: CannedResponse(302, {"Location": f"{other.url}/x"})
        with pytest.raises(RegistryError, match="no basic auth credentials"):
            client(bare, pauses).fetch_manifest("1")
        assert not any(one.authorization for one in other.asked)


def test_a_redirect_that_leads_in_a_circle_ends(registry: FakeRegistry, pauses: list[float]) -> None:
    registry.fault_hook = lambda _: CannedResponse(302, {"Location": "/v2/x"})
    with pytest.raises(RegistryError, match="302"):
        client(registry, pauses).fetch_manifest("1")


# -- what is said of content ---------------------------------------------------------------------------------
def test_a_tag_is_resolved_without_a_pull(registry: FakeRegistry, pauses: list[float]) -> None:
    digest = registry.add_image("1", b"")
    assert client(registry, pauses).resolve_tag("1") == digest
    assert registry.count("GET", "") == 0
    assert client(registry, pauses).resolve_tag("2") == ""
    with pytest.raises(NotInRegistry, match="manifest unknown: manifest unknown"):
        client(registry, pauses).fetch_manifest("2")


def test_content_that_is_not_what_was_asked_for_is_refused(
    registry: FakeRegistry, pauses: list[float]
) -> None:
    digest = registry.add_image("1", b"layer")
    registry.content[f"app/manifests/{digest}"] = b'{"other": 1}'
    with pytest.raises(RegistryError, match="sha256:"):
        client(registry, pauses).fetch_manifest(digest)
    registry.content["app/blobs/x"] = bytes(100)
    with pytest.raises(RegistryError, match=r"\b99 bytes"):
        list(client(registry, pauses).stream_blob("x", 99))
    for page in (b"<html>Please log in</html>", b"[" * 100_000, b"[]"):
        registry.content["app/manifests/page"] = page
        with pytest.raises(RegistryError, match=r"not a manifest: (b'[^<]|.*a web page)"):
            client(registry, pauses).fetch_manifest("page")


def test_a_manifest_that_nobody_gives_a_type_has_that_of_its_content(
    registry: FakeRegistry, pauses: list[float]
) -> None:
    registry.add_manifest("1", b'{"manifests": []}')
    assert (
        client(registry, pauses).fetch_manifest("1").media_type == "application/vnd.oci.image.index.v1+json"
    )


def test_a_proxy_is_asked_for_the_hosts_for_which_docker_asks_it() -> None:
    own = ("localhost:5000", "127.0.0.1:5000", "[::1]:5000", "[::1]")
    listed = (
        "10.2.3.4:5000",
        "192.0.2.1",
        "own.example",
        "a.own.example:443",
        "a.below.example",
        "port.example:81",
    )
    others = (
        "registry-1.docker.io",
        "notown.example",
        "below.example",
        "port.example",
        "11.2.3.4",
        "[fd00::1]:80",
    )
    no_proxy = "10.0.0.0/8, 192.0.2.1,own.example,.below.example,port.example:81,,x/y"
    assert [host for host in (*own, *listed, *others) if should_bypass_proxy(host, no_proxy)] == [
        *own,
        *listed,
    ]
    assert [host for host in (*own, *listed, *others) if should_bypass_proxy(host, "")] == [*own]
    assert should_bypass_proxy("registry-1.docker.io", "*")


def test_a_proxy_of_the_environment_is_asked(
    bare: FakeRegistry, pauses: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("http_proxy", bare.url)
    digest = bare.add_image("1", b"")
    bare.content["app/manifests/1"] = bare.content[f"app/manifests/{digest}"]
    with pytest.raises(NotInRegistry):
        RegistryClient(RegistryEndpoint("http://far.example"), "app", ME, sleep=pauses.append).fetch_manifest(
            "1"
        )
    assert bare.asked[-1].path == "http://far.example/v2/app/manifests/1"


# -- certificates --------------------------------------------------------------------------------------------
def test_a_certificate_counts_if_any_does_or_if_its_authority_is_in_the_folder(
    tmp_path: Path, pauses: list[float]
) -> None:
    with bare_registry(tmp_path) as registry:
        registry.add_image("1", b"")
        with pytest.raises(RegistryUnreachable, match="CERTIFICATE_VERIFY_FAILED"):
            client(registry, pauses).fetch_manifest("1")
        RegistryClient(RegistryEndpoint(registry.url, skip_tls_verify=True), "app", ME).fetch_manifest("1")
        folder = tmp_path / "certs.d"
        folder.mkdir()
        (folder / "ca.crt").write_bytes((tmp_path / "ca.pem").read_bytes())
        RegistryClient(RegistryEndpoint(registry.url, certs_dir=folder), "app", ME).fetch_manifest("1")
        (folder / "client.cert").write_bytes((tmp_path / "server.pem").read_bytes())
        with pytest.raises(RegistryError, match=r"client\.cert"):
            RegistryClient(RegistryEndpoint(registry.url, certs_dir=folder), "app", ME).fetch_manifest("1")


def test_tags_come_in_pages_and_those_of_an_empty_repository_are_none(
    registry: FakeRegistry, pauses: list[float]
) -> None:
    pages = {
        "/v2/app/tags/list?n=1000": CannedResponse(
            200, {"Link": '</v2/app/tags/list?last=b&n=1000>; rel="next"'}, b'{"tags": ["a", "b"]}'
        ),
        "/v2/app/tags/list?last=b&n=1000": CannedResponse(200, body=b'{"tags": ["c"]}'),
    }
    registry.fault_hook = lambda asked: pages[asked.path]
    assert client(registry, pauses).list_tags() == ["a", "b", "c"]
    registry.fault_hook = lambda _: CannedResponse(200, body=b'{"name": "app", "tags": null}')
    assert client(registry, pauses).list_tags() == []


@pytest.mark.slow
def test_small_pages_do_not_lower_the_tag_limit(bare: FakeRegistry) -> None:
    bare.tags = [f"1.0.{number}" for number in range(10_050)]
    assert client(bare, []).list_tags() == sorted(bare.tags)


@pytest.mark.parametrize(
    ("page", "case"),
    [
        (CannedResponse(200, {"Link": '<list?last=a>; rel="next"'}, b'{"tags": []}'), "pagination loop"),
        (CannedResponse(200, body=b"<html>Sign in</html>"), "HTML instead of tags"),
    ],
)
def test_an_invalid_tag_list_is_an_error(bare: FakeRegistry, page: CannedResponse, case) -> None:
    bare.fault_hook = lambda _: page
    with pytest.raises(RegistryError) as caught:
        client(bare, []).list_tags()
    GOLDEN.check(case, str(caught.value).replace(bare.host, "REGISTRY"))


@pytest.mark.parametrize(
    ("response", "kind", "message"),
    [
        (CannedResponse(429), RegistryBusy, "token.* 429"),
        (CannedResponse(503), RegistryBusy, "token.* 503"),
        (CannedResponse(404), RegistryError, "token.* 404"),
        (
            CannedResponse(401, body=b'{"details": "wrong password"}'),
            RegistryError,
            "^unauthorized: wrong password",
        ),
    ],
)
def test_only_rejected_credentials_are_reported_as_unauthorized(
    registry: FakeRegistry, response: CannedResponse, kind: type[Exception], message
) -> None:
    registry.fault_hook = lambda asked: response if asked.path.startswith("/token") else None
    with pytest.raises(RegistryError, match=message) as raised:
        client(registry, []).list_tags()
    assert raised.type is kind
