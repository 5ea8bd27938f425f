"""A user's project in the cloud lab, and the interface of a row of the table of surroundings."""

import re
import shutil
from functools import partial

from testkit.cloud_lab import Cloud
from testkit.images import busybox_archive
from testkit.pebble import Pebble
from testkit.ssh_host import SshHost
from testkit.waits import wait_until

HOSTNAME, DATA = "app.example.org", "from-the-database"
DOCKERFILE = "FROM scratch\nADD root.tar /\nCOPY page /www/cgi-bin/index.cgi\nENV PATH=/bin\n"
PAGE = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\nwget -qO- db/row 2>&1\n"
COMPOSE_FILE = f"""\
services:
  web:
    build: .
    init: true
    command: httpd -f -h /www
    x-shoal: {{web: [{HOSTNAME}=80]}}
  db:
    build: .
    init: true
    command: sh -c 'echo {DATA} >>/data/row; exec httpd -f -h /data'
    volumes: ["data:/data"]
volumes:
  data:
"""


class Site:
    """A project whose page needs a second service. The laptop is also the outside visitor."""

    def __init__(self, cloud: Cloud, server: SshHost, ca: Pebble) -> None:
        self.cloud, self.shoal, self.server, self.ca = cloud, cloud.shoal, server, ca
        self.address = server.address
        """Where the hostname's DNS record points."""
        self.trusted = ca.issuer()
        """The root certificate that visitors trust."""
        self.create_output = self.up_output = ""
        self.checkout = cloud.directory / "app"
        shutil.copy(busybox_archive(cloud.directory), self.checkout / "root.tar")
        for name, text in (("Dockerfile", DOCKERFILE), ("page", PAGE), ("compose.yaml", COMPOSE_FILE)):
            (self.checkout / name).write_text(text)
        (self.checkout / "page").chmod(0o755)

    def follow_readme(self, user: str) -> None:
        ca = self.ca
        ca.point(HOSTNAME, self.address)
        acme = ("--acme-email", "me@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
        self.create_output = self.shoal("cluster", "create", f"{user}@{self.server.address}", "--yes", *acme)
        self.up_output = self.shoal("up", "-d")

    def visit(self, address: str = "") -> str:
        route = ("--connect-to", f"::{address or self.address}:")
        return self.shoal.fetch("--cacert", str(self.trusted), "-L", *route, f"https://{HOSTNAME}/")

    def wait_for_page(self, address: str = "", *, text: str = DATA) -> None:
        wait_until(
            partial(self._check_page, address, text), what="a visitor gets the page", seconds=300, every=2
        )

    def _check_page(self, address: str, text: str) -> bool:
        if text not in (page := self.visit(address)):
            raise ValueError(page)
        return True


def find_firewall_fixes(output: str) -> list[str]:
    """Return the iptables and nft commands that a command has advised."""
    return re.findall(r"Fix: ((?:iptables|nft) .*?(?:ACCEPT|accept))(?=, then| \()", " ".join(output.split()))


class Surrounding:
    """By default, a server with a public address and no firewall of its own. The steps run in this order."""

    user = "root"

    def rent(self, cloud: Cloud, name: str) -> SshHost:
        return cloud.rent(name)

    def arrange(self, site: Site) -> None:
        """Prepare the server and its network, before the README's commands."""

    def follow_advice(self, site: Site) -> None:
        """If the page cannot work yet, check that `up` named the cause, and run its remedy."""

    def check(self, site: Site) -> None:
        """Continue after a visitor has received the page."""
