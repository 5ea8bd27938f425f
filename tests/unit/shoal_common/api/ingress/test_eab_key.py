"""The key for an account on a CA's site is read as the CA and its other clients write it."""

import pytest

from shoal_common.api.ingress.eab_key import EabKey, parse_eab_key
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("acme_key_errors")


@pytest.mark.parametrize(
    "text",
    [
        "kid=a-1\nhmac=_-8A\n",
        "# certbot\neab-kid = a-1\neab-hmac-key = _-8A\n",
        "export LEGO_EAB_KID='a-1'\nexport LEGO_EAB_HMAC='_-8A'\n",
        '{"success": true, "eab_kid": "a-1", "eab_hmac_key": "_-8A"}',
        "b64MacKey: /+8A\nkeyId: a-1\n",
    ],
)
def test_all_names_of_its_parts_are_known(text: str) -> None:
    assert parse_eab_key(text.encode()) == EabKey("a-1", b"\xff\xef\x00")


@pytest.mark.parametrize(
    "text",
    ["kid=a", "hmac=aaaa", "kid=a\nhmac=hunter2!"],
)
def test_a_key_that_cannot_work_is_refused_without_showing_it(text: str) -> None:
    with GOLDEN.raises(ValueError, f"EAB key {text!r}") as refused:
        parse_eab_key(text.encode())
    assert "hunter2" not in str(refused.value)
