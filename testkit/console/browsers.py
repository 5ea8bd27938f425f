"""The request headers and cookies that Chrome and Firefox send when a user opens a page.

Many of the values contain commas, quotes or spaces, which proxies and cookie parsers tend to split on.
"""

from collections.abc import Mapping, Sequence

COOKIES = (
    '_ga=GA1.1.1234567890.1700000000; g_state={"i_l":0,"i_ll":1700000000000}; '
    'consent=necessary:true,stats:false; seen=Tue, 05 Mar 2024 10:00:00 GMT; screen=27"; theme=dark'
)
"""Cookies set by scripts and sibling domains. Browsers send their values back verbatim."""
_NAVIGATION = {
    "Accept-Encoding": "gzip, deflate, br, zstd",
    "Upgrade-Insecure-Requests": "1",
    "Sec-Fetch-Dest": "document",
    "Sec-Fetch-Mode": "navigate",
    "Sec-Fetch-Site": "none",
    "Sec-Fetch-User": "?1",
    "Priority": "u=0, i",
    "Cookie": COOKIES,
}
CHROME = {
    "User-Agent": (
        "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) "
        "Chrome/140.0.0.0 Safari/537.36"
    ),
    "Accept": (
        "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,image/apng,*/*;q=0.8,"
        "application/signed-exchange;v=b3;q=0.7"
    ),
    "Accept-Language": "en-US,en;q=0.9",
    "Sec-CH-UA": '"Chromium";v="140", "Not=A?Brand";v="24", "Google Chrome";v="140"',
    "Sec-CH-UA-Mobile": "?0",
    "Sec-CH-UA-Platform": '"Linux"',
    **_NAVIGATION,
}
FIREFOX = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8",
    "Accept-Language": "en-US,en;q=0.5",
    "TE": "trailers",
    **_NAVIGATION,
}


def with_cookies(*cookies: str) -> str:
    """Return a Cookie header with the given `name=value` pairs surrounded by unrelated cookies."""
    return "; ".join((COOKIES, *cookies, 'window=13"'))


def curl_flags(*flags: str, browser: Mapping[str, str] = CHROME) -> Sequence[str]:
    """Return curl flags for the browser's headers, followed by `flags`. Headers set in `flags` take
    precedence.
    """
    overridden = {flag.partition(":")[0].lower() for flag in flags}
    if "-b" in flags:
        overridden.add("cookie")
    headers = (f"{name}: {value}" for name, value in browser.items() if name.lower() not in overridden)
    return (*(argument for header in headers for argument in ("-H", header)), *flags)
