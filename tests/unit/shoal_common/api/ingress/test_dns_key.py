"""The settings of other ACME clients for RFC 2136 mean here what they mean there."""

import pytest

from shoal_common.api.ingress.dns_key import DnsKey, parse_dns_key
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("acme_key_errors")
SECRET = "c2VjcmV0c2VjcmV0"
OURS = DnsKey("192.0.2.1", 53, "acme.", SECRET, "hmac-sha256")
MD5 = "hmac-md5.sig-alg.reg.int"
CERTBOT = f"dns_rfc2136_server = 192.0.2.1\ndns_rfc2136_name = acme.\ndns_rfc2136_secret = {SECRET}\n"
LEGO = f"RFC2136_NAMESERVER=192.0.2.1\nRFC2136_TSIG_KEY=acme.\nRFC2136_TSIG_SECRET={SECRET}\n"


@pytest.mark.parametrize(
    ("text", "read"),
    [
        (f"server=192.0.2.1\nkey=acme.\nsecret={SECRET}\n", OURS),
        (
            (
                f'\ufeff# ours\r\nServer = 192.0.2.1:53\r\nKey = acme.\r\nSecret = "{SECRET}"\r\nAlgorithm = '
                "HMAC-SHA256.\r\n"
            ),
            OURS,
        ),
        (
            f"server=[2001:db8::1]:5353\nkey=acme.\nsecret={SECRET}",
            OURS._replace(host="2001:db8::1", port=5353),
        ),
        (
            f"server=2001:db8::1\nport=5353\nkey=acme.\nsecret={SECRET}",
            OURS._replace(host="2001:db8::1", port=5353),
        ),
        (CERTBOT, OURS._replace(algorithm=MD5)),
        (f"{CERTBOT}dns_rfc2136_algorithm = HMAC-MD5\n", OURS._replace(algorithm=MD5)),
        (
            f"{CERTBOT}dns_rfc2136_algorithm = HMAC-SHA512  # as on ns1\ndns_rfc2136_port = 5353",
            OURS._replace(port=5353, algorithm="hmac-sha512"),
        ),
        (f"{CERTBOT}dns_rfc2136_sign_query = True\n", OURS._replace(algorithm=MD5, signs_queries=True)),
        (LEGO, OURS._replace(algorithm="hmac-sha1")),
        (f"{LEGO}export RFC2136_TSIG_ALGORITHM=hmac-sha256.", OURS),
        (LEGO.replace("RFC2136", "DNSUPDATE"), OURS._replace(algorithm="hmac-sha1")),
    ],
)
def test_a_file_means_what_its_own_program_reads_in_it(text: str, read: DnsKey) -> None:
    assert parse_dns_key(text.encode()) == read


@pytest.mark.parametrize(
    "text",
    [
        "server=a\nkey=b\n",
        "server=a:b\nkey=b\nsecret=c2Vj",
        "server=a:70000\nkey=b\nsecret=c2Vj",
        "server=a\nkey=b\nsecret=hunter2!",
        "server=a\nkey=b\nsecret=c2Vj\nalgorithm=gss-tsig",
    ],
)
def test_a_secret_that_cannot_work_is_refused_without_showing_it(text: str) -> None:
    with GOLDEN.raises(ValueError, f"DNS key {text!r}") as refused:
        parse_dns_key(text.encode())
    assert "hunter2" not in str(refused.value)
