"""URL parsing for HTTP clients."""

import base64
import re
from collections.abc import Collection
from typing import NamedTuple
from urllib.parse import quote, unquote, urlsplit

from shoal_common.api.errors import InvalidArgument

DEFAULT_PORTS = {"https": 443, "http": 80}
# Includes %, because the URL may already be percent-encoded.
_SAFE_CHARACTERS = "/%:@!$&'()*+,;=?~"


class ParsedUrl(NamedTuple):
    """The URL components needed to send a request."""

    host: str
    port: int
    target: str
    credentials: str
    """Authorization header value (`Basic ...`), or empty if the URL has no userinfo."""
    scheme: str = "https"

    @property
    def authority(self) -> str:
        """Value of the Host header."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        if self.port == DEFAULT_PORTS[self.scheme]:
            return host
        return f"{host}:{self.port}"


def strip_url_credentials(url: str) -> str:
    """Remove the username and password from a URL, for use in logs and errors."""
    return re.sub(r"(?<=//)[^/?#]*@", "", url)


def parse_url(url: str, *, schemes: Collection[str] = ("https",)) -> ParsedUrl:
    """Parse a URL whose scheme is one of `schemes`. Raises InvalidArgument."""
    # In an invalid URL, the password can contain any character, and the parser's error can quote it.
    shown = re.sub(r"(//)(?:.*@)?(.*)", r"\1\2", url)
    try:
        parts = urlsplit(url)
        if parts.scheme not in schemes or not parts.hostname:
            raise InvalidArgument(
                f"{shown} is not a valid {' or '.join(map(str.upper, schemes))} URL",
                code="unsupported_url_scheme",
                schemes=list(schemes),
            )
        # DNS and certificates require ASCII hostnames.
        if parts.hostname.isascii():
            host = parts.hostname
        else:
            host = parts.hostname.encode("idna").decode()
        port = DEFAULT_PORTS[parts.scheme] if parts.port is None else parts.port
    except ValueError as error:
        reason = error if shown == url else "percent-encode the credentials, and check the host and port"
        raise InvalidArgument(f"{shown} is not a valid URL: {reason}", code="invalid_url") from None
    query = f"?{quote(parts.query, safe=_SAFE_CHARACTERS)}" if parts.query else ""
    credentials = ""
    if parts.username is not None:
        pair = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        credentials = "Basic " + base64.b64encode(pair.encode("latin-1", "replace")).decode()
    target = quote(parts.path or "/", safe=_SAFE_CHARACTERS.replace("?", "")) + query
    return ParsedUrl(host, port, target, credentials, parts.scheme)
