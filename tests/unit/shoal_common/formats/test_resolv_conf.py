"""resolv.conf is read as the C library reads it."""

from shoal_common.api.specs import DNSConfig
from shoal_common.formats.resolv_conf import parse_resolv_conf


def test_what_is_no_address_is_no_server_and_the_last_domains_count() -> None:
    text = (
        "# comment\nnameserver 192.0.2.1\nsearch a.example\nnameserver  2001:db8::1 # "
        "more\nnameserver\noptions edns0\n"
    )
    text += (
        "nameserver dns..example\nnameserver ${DNS}\nnameserver fe80::1%eth0\ndomain "
        "b.example\nsearch\noptions trust-ad timeout:1\n"
    )
    assert parse_resolv_conf(text) == DNSConfig(
        nameservers=("192.0.2.1", "2001:db8::1", "fe80::1%eth0"),
        search=("b.example",),
        options=("edns0", "trust-ad", "timeout:1"),
    )
