"""Which names a task with an egress list may resolve, and which addresses of an answer it may then reach."""

from random import Random

import dns.message
import dns.rrset
import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.data_plane import learned_addresses
from worker.data_plane.dns import wire
from worker.data_plane.dns.cache import list_answer_addresses
from worker.data_plane.dns.egress import MAX_BLOCKED_NAMES, EgressRecorder
from worker.data_plane.dns.resolver import Answer, Forward, Resolver
from worker.data_plane.plan.zone import DnsClient, EgressNames, NetworkZone, Zone

GATEWAY, ADDRESS, MAC = "172.18.0.1", "172.18.0.2", "06:00:00:00:00:01"
NAMES = (("api.example.com", 443), ("*.example.com", 80))
ZONE = Zone(
    networks={"shoal_gw": NetworkZone(network_id="shoal_gw", name="", gateway=GATEWAY)},
    clients=(DnsClient(addresses=(ADDRESS,), egress=EgressNames(task_id="t", names=NAMES, gateway_mac=MAC)),),
)
REFUSED = Answer(code=wire.NXDOMAIN, limited_task="t")


def resolve(name, source=ADDRESS, mac=MAC):
    query, resolver = wire.parse_query(dns.message.make_query(name, "A").to_wire()), Resolver(ZONE)
    return resolver.resolve(query, resolver.identify(source, mac), GATEWAY, Random(1))


def build_response(*records):
    response = dns.message.make_response(dns.message.make_query("API.example.com", "A"))
    response.answer = [dns.rrset.from_text(name, 60, "IN", kind, data) for name, kind, data in records]
    return response.to_wire()


def test_name_gets_the_ports_of_all_matching_entries():
    assert resolve("API.example.com") == Forward(limited_task="t", ports=frozenset({80, 443}))
    assert resolve("a.b.example.com") == Forward(limited_task="t", ports=frozenset({80}))


@pytest.mark.parametrize(
    "name", ["example.com", "badexample.com", "api.example.com.other.test", r"api\.example.com", "."]
)
def test_other_names_are_not_forwarded(name):
    assert resolve(name) == REFUSED


def test_task_on_the_gateway_bridge_is_identified_by_its_mac_address():
    assert resolve("other.test", source="172.18.0.9") == resolve("other.test", mac="") == REFUSED
    assert resolve("other.test", mac="02:42:ac:12:00:02") == Forward()


def test_only_addresses_at_the_end_of_the_alias_chain_count():
    response = build_response(
        ("b.cdn.test.", "A", "192.0.2.1"),
        ("unrelated.test.", "A", "192.0.2.2"),
        ("a.cdn.test.", "CNAME", "B.cdn.test."),
        ("api.example.com.", "CNAME", "a.cdn.test."),
    )
    assert list_answer_addresses(response) == ["192.0.2.1"]
    loop = build_response(("api.example.com.", "CNAME", "a.test."), ("a.test.", "CNAME", "api.example.com."))
    assert list_answer_addresses(loop) == []


@given(st.integers(0, 60), st.binary(max_size=4), st.integers(0, 80))
def test_damaged_response_raises_no_error(offset, damage, length):
    response = build_response(("api.example.com.", "CNAME", "a.test."), ("a.test.", "A", "192.0.2.1"))
    assert (
        len(list_answer_addresses((response[:offset] + damage + response[offset + len(damage) :])[:length]))
        < 2
    )


def test_record_that_a_full_disk_cut_short_allows_nothing(tmp_path):
    (tmp_path / learned_addresses.FILE).write_text("\n192.0.2.1 44")
    learned_addresses.append(tmp_path, [("192.0.2.2", 443), ("2001:db8::1", 0)])
    assert learned_addresses.read(tmp_path) == [("192.0.2.2", 443), ("2001:db8::1", 0)]


def test_only_the_latest_refused_names_are_kept(tmp_path):
    recorder, names = EgressRecorder(tmp_path), [f"h{number}.test" for number in range(MAX_BLOCKED_NAMES + 5)]
    for name in names:
        recorder.record_blocked("t", wire.encode_name(name))
    assert recorder.list_blocked("t") == tuple(names[5:])
    recorder.retain(())
    assert recorder.list_blocked("t") == ()
