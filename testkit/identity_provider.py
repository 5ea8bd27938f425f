"""A company's identity provider, at which a test signs people in as a browser does.

`packaging/engines.sh oidc-provider` brings it. Without it, its tests are skipped.
"""

import json
import re
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import parse_qsl, urljoin, urlsplit

import pytest
import requests

from testkit.certificates import Authority
from testkit.netlab import Host, end

CLIENT, PASSWORD = "shoal", "the client's + password"
GROUPS = "groups.json"
_ROOT = Path(__file__).parents[1]
_PACKAGES = _ROOT / ".engines" / "oidc-provider"
_PROGRAM = Path(__file__).with_suffix(".mjs")


class IdentityProvider:
    """The provider, which takes any password."""

    def __init__(self, issuer: str, back: str, root: Path) -> None:
        self.issuer, self.root = issuer, root
        self._back = back

    def put_into_groups(self, **groups: object) -> None:
        """Let the provider tell these groups of people from now on, and none of all others."""
        (self.root.parent / GROUPS).write_text(json.dumps(groups))

    def sign_in(self, address: str, name: str) -> Mapping[str, str]:
        """Sign a person in at the page to which a browser was led, and return the query of its way back.

        It is also their ID there. Before a colon it has what others of that name do not have: `2:ann`.
        The address of `unverified:ann` is not verified.
        """
        with requests.Session() as browser:
            browser.trust_env = False  # the machine may name other roots
            browser.verify = str(self.root)
            return self._back_from(browser, address, name)

    def _back_from(self, browser: requests.Session, address: str, name: str) -> Mapping[str, str]:
        answer = browser.get(address, allow_redirects=False)
        while True:
            target = urljoin(answer.url, answer.headers.get("location", ""))
            if target.startswith(self._back):
                return dict(parse_qsl(urlsplit(target).query))
            if answer.is_redirect:
                answer = browser.get(target, allow_redirects=False)
                continue
            # First its form for a name and password, and then the one that asks for consent.
            form = re.search(r'<form [^>]*action="([^"]+)"', answer.text)
            prompt = re.search(r'name="prompt" value="(\w+)"', answer.text)
            assert form is not None, answer.text
            assert prompt is not None, answer.text
            fields = {"prompt": prompt[1], "login": name, "password": "any"}
            answer = browser.post(urljoin(answer.url, form[1]), data=fields, allow_redirects=False)


@contextmanager
def identity_provider(
    folder: Path, back: str, *, host: Host | None = None, in_token: bool = False
) -> Iterator[IdentityProvider]:
    """Start a provider for a client to which visitors return at the address `back`.

    `host`: where it runs; without one, on this machine's loopback. `in_token`: it tells names in the ID token,
    and not only when it is asked for them.
    """
    if not _PACKAGES.is_dir():
        pytest.skip("there is no identity provider: run packaging/engines.sh oidc-provider")
    address = "127.0.0.1" if host is None else host.address
    folder.mkdir(parents=True, exist_ok=True)
    Authority(folder, address).issue("site")
    (folder / GROUPS).write_text("{}")
    command: tuple[str, ...] = (
        "node",
        str(_PROGRAM),
        str(_PACKAGES),
        str(folder),
        address,
        back,
        "yes" * in_token,
    )
    if host is not None:
        command = host.command(*command)
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
    assert process.stdout is not None
    with process.stdout:
        try:
            issuer = process.stdout.readline().decode().strip()
            assert issuer, (folder / "log").read_text()
            yield IdentityProvider(issuer, back, folder / "ca.pem")
        finally:
            end(process)
