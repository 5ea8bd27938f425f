"""Where the console may be served, and what a browser calls it."""

import pytest

from shoal.cli.commands.console import check_listen_address, format_origin
from shoal.client.errors import CliError


@pytest.mark.parametrize("listen", ["127.0.0.1", "127.1.2.3", "localhost", "::1"])
def test_this_machines_own_addresses_need_no_certificate(listen: str) -> None:
    check_listen_address(listen, has_tls=False)


@pytest.mark.parametrize("listen", ["0.0.0.0", "::", "10.0.0.1", "m1", "127.example", ""])
def test_others_would_read_what_lets_a_browser_in(listen: str) -> None:
    with pytest.raises(CliError, match=r"--cert.*--key.*--listen.*ssh -L"):
        check_listen_address(listen, has_tls=False)
    check_listen_address(listen, has_tls=True)


def test_the_address_is_one_that_a_browser_can_open() -> None:
    assert format_origin("127.0.0.1", 1, has_tls=False, hostname="m1") == "http://127.0.0.1:1"
    assert format_origin("::1", 1, has_tls=False, hostname="m1") == "http://[::1]:1"
    assert format_origin("0.0.0.0", 1, has_tls=True, hostname="m1") == "https://m1:1"
