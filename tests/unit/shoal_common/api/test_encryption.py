"""A cluster admits a public address only after it has chosen WireGuard or plaintext."""

import pytest

from shoal_common.api.network.encryption import admits_address, with_encryption_choice
from shoal_common.api.network.wireguard import WIREGUARD_LABEL


@pytest.mark.parametrize("choice", ["true", "false", "", None])
def test_only_a_public_address_needs_a_choice(choice: str | None) -> None:
    labels = {} if choice is None else {WIREGUARD_LABEL: choice}
    for address in ("10.0.0.2", "192.168.1.2", "100.64.0.2", "127.0.0.1", "fd00::2"):
        assert admits_address(labels, address)
    for address in ("203.0.113.2", "2001:db8::2"):
        assert admits_address(labels, address) is bool(choice)


@pytest.mark.parametrize(
    ("requested", "default", "address", "expected"),
    [
        (None, None, "203.0.113.1", "true"),
        (None, None, "10.0.0.1", None),
        (None, False, "203.0.113.1", "false"),
        (None, True, "10.0.0.1", "true"),
        ("false", True, "203.0.113.1", "false"),
        ("true", False, "10.0.0.1", "true"),
    ],
)
def test_the_request_decides_then_the_daemon_then_the_address(
    requested: str | None, default: bool | None, address: str, expected: str | None
) -> None:
    labels = {} if requested is None else {WIREGUARD_LABEL: requested}
    assert with_encryption_choice(labels, lambda: address, default=default).get(WIREGUARD_LABEL) == expected
