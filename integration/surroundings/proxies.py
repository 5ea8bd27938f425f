"""Rows of the table for a proxy that terminates TLS in front of the server."""

from integration.surroundings.site import HOSTNAME, Site, Surrounding
from testkit.servers.tls_proxy import Mode, TlsProxy
from testkit.waits import wait_until


def wait_for_report(site: Site, text: str) -> None:
    """On a busy machine, the first `up` can end before its check does."""
    if text not in " ".join(site.up_output.split()):
        wait_until(
            lambda: text in " ".join(site.shoal("up", "-d").split()),
            what=f"up says {text}",
            seconds=300,
            every=5,
        )


class BehindProxy(Surrounding):
    """Each row has its own address for the proxy, which ends with the lab."""

    def __init__(self, mode: Mode, address: str, *, trusts_proxy: bool = False) -> None:
        self._mode, self._address, self._trusts_proxy = mode, address, trusts_proxy

    def arrange(self, site: Site) -> None:
        host = site.cloud.lab.host(f"edge{self._address.rpartition('.')[2]}", f"{self._address}/24")
        self._proxy = TlsProxy(host, site.server.address, site.cloud.directory, {HOSTNAME: self._mode})
        site.address, site.trusted = self._address, self._proxy.certificate

    def follow_advice(self, site: Site) -> None:
        if self._mode is Mode.REDIRECT:
            wait_for_report(site, "Always Use HTTPS")
            self._proxy.set_mode(HOSTNAME, Mode.FULL)
        elif self._mode is Mode.FLEXIBLE:
            wait_for_report(site, "causes a redirect loop")
            assert "--web-trusted-proxies" in site.shoal("status")
            if self._trusts_proxy:
                site.shoal("swarm", "update", "--web-trusted-proxies", self._address)
            else:
                self._proxy.set_mode(HOSTNAME, Mode.FULL)

    def check(self, site: Site) -> None:
        wait_for_report(site, "reaches the cluster's proxy")
        self._proxy.close()
