"""A cluster admits a public address only after it has chosen WireGuard or plaintext."""

import pytest

from shoal_common.api.network.encryption import admits_address
from shoal_common.api.network.wireguard import WIREGUARD_LABEL


@pytest.mark.parametrize("choice", ["true", "false", "", None])
def test_only_a_public_address_needs_a_choice(choice: str | None) -> None:
    labels = {} if choice is None else {WIREGUARD_LABEL: choice}
    for address in ("10.0.0.2", "192.168.1.2", "100.64.0.2", "127.0.0.1", "fd00::2"):
        assert admits_address(labels, address)
    for address in ("203.0.113.2", "2001:db8::2"):
        assert admits_address(labels, address) is bool(choice)
