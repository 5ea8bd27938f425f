"""OIDC identity provider for SSO tests, with a simulated browser sign-in.

Install it with `packaging/engines.sh oidc-provider`. Tests that need it are skipped otherwise.
"""

import json
import re
import ssl
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urljoin, urlsplit

import pytest
import requests
from requests.adapters import HTTPAdapter

from testkit.certificates import Authority
from testkit.netlab import Host, terminate_process

CLIENT, PASSWORD = "shoal", "the client's + password"
GROUPS = "groups.json"
_ROOT = Path(__file__).parents[2]
_PACKAGES = _ROOT / ".engines" / "oidc-provider"
_SCRIPT = Path(__file__).with_suffix(".mjs")


class _LenientAdapter(HTTPAdapter):
    """Like a browser, accepts a certificate without key identifiers, which urllib3 rejects on Python 3.13."""

    def init_poolmanager(self, *arguments: Any, **options: Any) -> None:
        super().init_poolmanager(*arguments, **options, ssl_context=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


class IdentityProvider:
    """A running OIDC provider that accepts any password."""

    def __init__(self, issuer: str, redirect_uri: str, root: Path) -> None:
        self.issuer, self.root = issuer, root
        self._redirect_uri = redirect_uri

    def set_groups(self, **groups: object) -> None:
        """Replace all group memberships, keyed by user name. Unlisted users have no groups."""
        (self.root.parent / GROUPS).write_text(json.dumps(groups))

    def sign_in(self, address: str, name: str) -> Mapping[str, str]:
        """Sign in at the authorization URL `address` and return the query parameters of the callback.

        `name` is also the user's ID at the provider. A prefix, as in `2:ann`, distinguishes users with the
        same name. `unverified:ann` has an unverified email address.
        """
        with requests.Session() as browser:
            browser.trust_env = False  # the environment may specify another CA bundle
            browser.verify = str(self.root)
            browser.mount("https://", _LenientAdapter())
            return self._follow_login_flow(browser, address, name)

    def _follow_login_flow(self, browser: requests.Session, address: str, name: str) -> Mapping[str, str]:
        response = browser.get(address, allow_redirects=False)
        while True:
            target = urljoin(response.url, response.headers.get("location", ""))
            if target.startswith(self._redirect_uri):
                return dict(parse_qsl(urlsplit(target).query))
            if response.is_redirect:
                response = browser.get(target, allow_redirects=False)
                continue
            # The provider shows a login form, then a consent form.
            form = re.search(r'<form [^>]*action="([^"]+)"', response.text)
            prompt = re.search(r'name="prompt" value="(\w+)"', response.text)
            assert form is not None, response.text
            assert prompt is not None, response.text
            fields = {"prompt": prompt[1], "login": name, "password": "any"}
            response = browser.post(urljoin(response.url, form[1]), data=fields, allow_redirects=False)


@contextmanager
def identity_provider(
    directory: Path, redirect_uri: str, *, host: Host | None = None, in_token: bool = False
) -> Iterator[IdentityProvider]:
    """Run an OIDC provider with one client, registered with `redirect_uri`.

    It runs on `host`, or on loopback by default. With `in_token`, name claims are included in the ID token,
    not only in the userinfo response.
    """
    if not _PACKAGES.is_dir():
        pytest.skip("needs an identity provider: run packaging/engines.sh oidc-provider")
    address = "127.0.0.1" if host is None else host.address
    directory.mkdir(parents=True, exist_ok=True)
    Authority(directory, address).issue("site")
    (directory / GROUPS).write_text("{}")
    command: tuple[str, ...] = (
        "node",
        str(_SCRIPT),
        str(_PACKAGES),
        str(directory),
        address,
        redirect_uri,
        "yes" * in_token,
    )
    if host is not None:
        command = host.command(*command)
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
    assert process.stdout is not None
    with process.stdout:
        try:
            issuer = process.stdout.readline().decode().strip()
            assert issuer, (directory / "log").read_text()
            yield IdentityProvider(issuer, redirect_uri, directory / "ca.pem")
        finally:
            terminate_process(process)
