"""Takes the README's three commands through each surrounding: install the client, `cluster create` and `up`.

An outside visitor gets a page that needs a second service, or `up` named the cause, and its remedy then works.
"""

import pytest

from integration.installation.test_provision import pytestmark
from integration.surroundings.hosts import DROP_POLICY, FINAL_REJECT, Nat, NewLaptop, OwnRules, RustTools, Ufw
from integration.surroundings.proxies import BehindProxy
from integration.surroundings.replacement import Replacement
from integration.surroundings.site import Site
from testkit.cloud_lab import Cloud
from testkit.netlab import Lab
from testkit.pebble import pebble
from testkit.servers.tls_proxy import Mode

__all__ = ["pytestmark"]
SURROUNDINGS = {
    "ufw": Ufw(),
    "final-reject": OwnRules(FINAL_REJECT),
    "drop-policy": OwnRules(DROP_POLICY),
    "nat": Nat(),
    "tls-flexible": BehindProxy(Mode.FLEXIBLE, "203.0.113.110"),
    "tls-trusted": BehindProxy(Mode.FLEXIBLE, "203.0.113.111", trusts_proxy=True),
    "tls-redirect": BehindProxy(Mode.REDIRECT, "203.0.113.112"),
    "tls-full": BehindProxy(Mode.FULL, "203.0.113.113"),
    "replacement": Replacement(),
    "new-laptop": NewLaptop(),
    "rust-tools": RustTools(),
}
"""A name is also the server's hostname, and must be unique in its first 13 characters."""


@pytest.fixture(scope="module")
def cloud(tmp_path_factory):
    with Lab("around") as lab:
        yield Cloud(lab, tmp_path_factory.mktemp("surroundings"))


@pytest.mark.parametrize("name", SURROUNDINGS)
def test_a_visitor_gets_the_page(cloud, name):
    surrounding = SURROUNDINGS[name]
    try:
        server = surrounding.rent(cloud, name)
        with pebble(cloud.shoal.host, [server.host], cloud.directory / f"{name}-ca") as ca:
            site = Site(cloud, server, ca)
            surrounding.arrange(site)
            site.follow_readme(surrounding.user)
            surrounding.follow_advice(site)
            site.wait_for_page()
            surrounding.check(site)
    finally:
        cloud.destroy_servers()
