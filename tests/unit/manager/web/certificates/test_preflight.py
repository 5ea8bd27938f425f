"""Before a CA is asked, the leader looks where a name leads, and says what to change."""

import pytest

from manager.store.snapshot import Snapshot
from manager.store.tables import Map
from manager.web.certificates.acme import AcmeError, challenge_path
from manager.web.certificates.messages import explain_failure
from manager.web.certificates.preflight import (
    SELF_CHECK_TOKEN,
    HttpPreflight,
    ProbeOutcome,
    ProbeResult,
    ValidationBlocked,
    check_probe_results,
)
from manager.web.certificates.resolver import HostnameResolver, is_routable
from shoal_common.aio.clock import SystemClock
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.external_addresses import list_public_addresses
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.objects import Node, NodeStatus
from shoal_common.api.reports import NodeDescription
from testkit.assertions import GoldenTable
from testkit.snapshots import new_cluster
from tests.unit.manager.web.certificates.servers import BROKEN, dns_server, http_server

GOLDEN = GoldenTable("certificate_messages")
NODES = {"192.0.2.1": "w1", "192.0.2.2": "w2"}


def heard(address: str, answer: ProbeOutcome = ProbeOutcome.MATCH, said: str = "") -> ProbeResult:
    return ProbeResult(address, answer, said)


@pytest.mark.parametrize(
    ("found", "front", "case"),
    [
        ([heard("192.0.2.1"), heard("192.0.2.2")], [], ""),
        ([heard("192.0.2.1"), heard("192.0.2.2", ProbeOutcome.UNREACHABLE, "refused")], [], ""),
        ([heard("198.51.100.7")], [], ""),
        ([heard("198.51.100.7", ProbeOutcome.NEEDS_CERTIFICATE, "525")], [], "proxy redirects to HTTPS"),
        ([heard("198.51.100.7", ProbeOutcome.UNREACHABLE, "no answer")], ["198.51.100.7"], ""),
        ([], [], "no record"),
        ([], ["2001:db8::7"], "no record, IPv6 proxy"),
        (
            [heard("198.51.100.9", ProbeOutcome.MISMATCH, "200")],
            ["2001:db8::7", "198.51.100.7"],
            "wrong address, dual-stack proxy",
        ),
        ([], ["198.51.100.7"], "no record, IPv4 proxy"),
        (
            [heard("192.0.2.1"), heard("192.0.2.2", ProbeOutcome.MISMATCH, "404 from nginx")],
            [],
            "port 80 taken on a node",
        ),
        (
            [heard("192.0.2.1"), heard("198.51.100.7", ProbeOutcome.MISMATCH, "200")],
            [],
            "foreign address responds",
        ),
        (
            [heard("192.0.2.1", ProbeOutcome.UNREACHABLE, "refused")],
            [],
            "node unreachable",
        ),
        (
            [heard("198.51.100.7", ProbeOutcome.UNREACHABLE, "refused")],
            [],
            "foreign address unreachable",
        ),
    ],
)
def test_what_is_wrong_is_named_with_its_cure(found: list[ProbeResult], front: list[str], case: str) -> None:
    if not case:
        check_probe_results("a.test", found, nodes=NODES, public_addresses=front)
        return
    with pytest.raises(ValidationBlocked) as blocked:
        check_probe_results("a.test", found, nodes=NODES, public_addresses=front)
    GOLDEN.check(f"reachability: {case}", (blocked.value.reason, blocked.value.remediation))


def test_a_name_cannot_send_the_leader_to_its_hosts_own_services() -> None:
    assert [is_routable(address) for address in ("192.0.2.1", "127.0.0.1", "2001:db8::1")] == [True] * 3
    assert not any(map(is_routable, ("169.254.0.1", "fe80::1", "0.0.0.0", "::", "224.0.0.1")))
    assert [is_routable(f"::ffff:{address}") for address in ("169.254.0.1", "192.0.2.1")] == [False, True]


def swarm(**labels: str) -> Snapshot:
    node = Node(id="n", description=NodeDescription(hostname="w1"), status=NodeStatus(addr="127.0.0.1"))
    given = {f"io.shoal.{name.replace('_', '-')}": value for name, value in labels.items()}
    return Snapshot(cluster=new_cluster(spec=ClusterSpec(labels=given)), nodes=Map({"n": node}))


async def test_names_are_looked_up_and_asked_for_the_swarms_token(tmp_path) -> None:
    snapshot = swarm()
    records = {"app.test.": "127.0.0.1", "lost.test.": "127.0.0.2", "broken.test.": BROKEN}
    async with (
        dns_server(records) as (_, port),
        http_server({challenge_path(SELF_CHECK_TOKEN): f"{SELF_CHECK_TOKEN}.ours"}) as web,
    ):
        (tmp_path / "etc").mkdir()
        (tmp_path / "etc/resolv.conf").write_text("nameserver 127.0.0.1")
        resolver = HostnameResolver(SystemClock(), root=tmp_path, port=port)
        check = HttpPreflight(SystemClock(), ports={"http": web}, resolver=resolver)
        await check(snapshot, "app.test", "ours")
        await check(swarm(web_address="broken.test"), "app.test", "ours")
        with pytest.raises(ValidationBlocked, match=r"broken\.test.*SERVFAIL"):
            await check(snapshot, "broken.test", "ours")
        with GOLDEN.raises(ValidationBlocked, "no DNS record"):
            await check(snapshot, "other.test", "ours")
        with pytest.raises(ValidationBlocked, match=r"127\.0\.0\.2"):
            await check(snapshot, "lost.test", "ours")
        await check(swarm(web_address="lost.test"), "lost.test", "ours")
        with pytest.raises(ValidationBlocked, match=r"port 80\b.*\bw1\b"):
            await check(snapshot, "app.test", "other")


def test_dns_records_name_the_addresses_outside_of_the_swarms_tunnel() -> None:
    end = WireGuardStatus(key="k", endpoints=("[2001:db8::7]:51820", "203.0.113.7:51820"))
    status = NodeStatus(addr="10.9.0.1")
    public = Node(id="n1", status=status, description=NodeDescription(wireguard=end))
    assert list_public_addresses(public) == ["203.0.113.7", "2001:db8::7"]
    assert (
        list_public_addresses(
            Node(id="n2", status=status, description=NodeDescription(wireguard=WireGuardStatus(key="k")))
        )
        == []
    )
    assert list_public_addresses(Node(id="n3", status=status)) == ["10.9.0.1"]


def test_advice_prefers_the_configured_address_to_a_recorded_one():
    old, new = "203.0.113.1", "203.0.113.2"
    with pytest.raises(ValidationBlocked) as blocked:
        check_probe_results("a.test", [], nodes=NODES, public_addresses=[old, new], configured=[new])
    assert [address in blocked.value.remediation for address in (old, new)] == [False, True]


def test_refusal_by_the_configured_proxy_does_not_blame_the_dns_record():
    results, proxy = [ProbeResult("192.0.2.9", ProbeOutcome.MISMATCH, "403")], ["192.0.2.9"]
    with pytest.raises(ValidationBlocked) as caught:
        check_probe_results("a.example.org", results, nodes={}, public_addresses=proxy, configured=proxy)
    assert "/.well-known/acme-challenge/" in caught.value.remediation


@pytest.mark.parametrize(
    ("detail", "advice"),
    [('could not resolve URL "http://a.example.org"', "name servers"), ("connection refused", "port 80")],
)
def test_connection_error_of_the_ca_is_explained_by_its_cause(detail, advice):
    assert advice in explain_failure(AcmeError("connection", detail)).remediation
