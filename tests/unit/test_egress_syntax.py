"""The entries of an egress list, and an empty list in each of its spellings."""

from ipaddress import ip_network

import msgspec
import pytest

from node_agent.docker_api.resources.extensions import parse_extension_labels
from shoal_common.api.services.egress import parse_destination
from shoal_common.api.services.extensions import Extensions
from stack_specs.errors import FieldError
from stack_specs.options.export_options import export_x_shoal
from stack_specs.options.service_options import parse_x_shoal


def parse_key(value):
    return msgspec.convert(parse_x_shoal({"egress": value}, ()), Extensions)


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("API.example.com.:443", "api.example.com", 443),
        ("*.example.com", "*.example.com", 0),
        ("_sip._tcp.example.com", "_sip._tcp.example.com", 0),
        ("192.0.2.7", ip_network("192.0.2.7"), 0),
        ("0.0.0.0/0:443", ip_network("0.0.0.0/0"), 443),
        ("2001:db8::1", ip_network("2001:db8::1"), 0),
        ("[2001:db8::/32]:25", ip_network("2001:db8::/32"), 25),
    ],
)
def test_entry_is_a_name_an_address_or_a_subnet_with_an_optional_port(text, host, port):
    assert parse_destination(text) == (host, port)


@pytest.mark.parametrize(
    "text",
    [
        *("*", "*example.com", "a.*.com", "a..com", "a b", "bücher.example", "https://example.com", ":443"),
        *("example.com/path", "example.com:", "example.com:0", "example.com:65536", "example.com:80-90"),
        *("192.0.2", "192.0.2.256", "192.0.2.1/24", "fe80::1%eth0", "[example.com]:80"),
        *("none,example.com", "any,example.com", ",".join(f"h{number}.test" for number in range(257))),
    ],
    ids=lambda text: text[:30],
)
def test_invalid_entry_is_rejected(text):
    with pytest.raises(FieldError):
        parse_key([text])


@pytest.mark.parametrize("value", [[], "", None, "none", ["none"], [""]])
def test_empty_list_allows_no_host_and_survives_an_export(value):
    options = parse_key(value)
    assert options.egress == parse_extension_labels({"egress": ""}).egress == ("none",)
    assert parse_key(export_x_shoal(options, {})["egress"]) == options


def test_any_removes_the_limit_and_order_is_no_change():
    assert parse_key("any") == parse_extension_labels({"egress": "any"}) == Extensions()
    assert parse_key(["b.test", "A.test"]) == parse_extension_labels({"egress": "a.test, b.test"})
