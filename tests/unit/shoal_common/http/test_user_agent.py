"""Browsers are listed by the names that people know."""

import pytest

from shoal_common.http.user_agent import describe_user_agent

LINUX = "Mozilla/5.0 (X11; Linux x86_64; rv:130.0) Gecko/20100101 Firefox/130.0"
WINDOWS = "Mozilla/5.0 (Windows NT 10.0) AppleWebKit/537 (KHTML) Chrome/130.0 Safari/537 Edg/130.0"
IPHONE = "Mozilla/5.0 (iPhone; CPU iPhone OS 17_5 like Mac OS X) AppleWebKit/605 Version/17.5 Safari/604"
ANDROID = "Mozilla/5.0 (Linux; Android 14; Pixel 8) (KHTML, like Gecko) Chrome/130.0 Mobile Safari/537.36"


@pytest.mark.parametrize(
    ("user_agent", "name"),
    [
        (LINUX, "Firefox on Linux"),
        (WINDOWS, "Edge on Windows"),
        (IPHONE, "Safari on iPhone"),
        (ANDROID, "Chrome on Android"),
        ("", "Unknown browser"),
        ("curl/8.1\x1b[31m", "curl/8.1[31m"),
    ],
)
def test_browsers_have_short_names(user_agent: str, name: str) -> None:
    assert describe_user_agent(user_agent) == name
