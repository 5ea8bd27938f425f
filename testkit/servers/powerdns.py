"""Runs Debian's PowerDNS on a lab host, with its HTTP API and dynamic updates.

Each host that resolves names gets its own instance of the same database, at the address in resolv.conf.
"""

import json
import shutil
import sqlite3
import subprocess
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import dns.message
import dns.query
import pytest

from testkit.netlab import Host, terminate_process
from testkit.pebble import claim_resolver_address
from testkit.waits import wait_until

ZONE = "example.org"
API_KEY, TSIG_SECRET = "powerdns-api-key", "c2VjcmV0c2VjcmV0c2VjcmV0"
_SCHEMA = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")


class PowerDns:
    """Serves its zones until it is closed or its hosts are destroyed."""

    def __init__(
        self, host: Host, resolvers: Sequence[Host], directory: Path, zones: Sequence[str] = (ZONE,)
    ) -> None:
        if shutil.which("pdns_server") is None or not _SCHEMA.exists():
            pytest.skip("needs PowerDNS (apt-get install pdns-server pdns-backend-sqlite3)")
        self._host, self._directory, self.database = host, directory, directory / "zones.db"
        self._zones = zones
        self._url = f"http://{host.address}:8081"
        self.secrets = {
            "powerdns": f"auth_token={API_KEY}\npdns_server={self._url}\n",
            "rfc2136": f"server={host.address}\nkey=shoal\nsecret={TSIG_SECRET}\n",
        }
        """The content of the secret, by provider."""
        with closing(sqlite3.connect(self.database)) as database:
            database.executescript(f"""
                PRAGMA synchronous = OFF; PRAGMA journal_mode = WAL; {_SCHEMA.read_text()}
                INSERT INTO domains (name, type) VALUES {", ".join(f"('{zone}', 'NATIVE')" for zone in zones)};
                INSERT INTO records (domain_id, name, type, content, ttl)
                    SELECT id, name, 'SOA', 'ns.{ZONE} root.{ZONE} 1 60 60 60 60', 60 FROM domains
                    UNION SELECT id, name, 'NS', 'ns.{ZONE}', 60 FROM domains;
                INSERT INTO tsigkeys (name, algorithm, secret) VALUES ('shoal', 'hmac-sha256', '{TSIG_SECRET}');
                INSERT INTO domainmetadata (domain_id, kind, content) SELECT id, 'TSIG-ALLOW-DNSUPDATE', 'shoal' FROM domains;
            """)
        primary = self._start(
            host,
            *(
                f"--local-address={claim_resolver_address(host)},{host.address}",
                "--api",
                f"--api-key={API_KEY}",
            ),
            *(f"--webserver-address={host.address}", "--webserver-allow-from=0.0.0.0/0"),
            *("--dnsupdate", "--allow-dnsupdate-from=0.0.0.0/0"),
        )
        self._processes = [primary]
        self._processes += [
            self._start(one, f"--local-address={claim_resolver_address(one)}") for one in resolvers
        ]
        wait_until(lambda: self.put(f"ns.{ZONE}", "A", host.address), what="PowerDNS responds")

    def _start(self, host: Host, *flags: str) -> subprocess.Popen[bytes]:
        sockets = self._directory / host.name
        sockets.mkdir()
        return host.start(
            *(
                "pdns_server",
                "--no-config",
                "--disable-syslog",
                "--security-poll-suffix=",
                f"--socket-dir={sockets}",
            ),
            *("--launch=gsqlite3", f"--gsqlite3-database={self.database}", "--gsqlite3-dnssec"),
            *("--cache-ttl=0", "--query-cache-ttl=0", "--negquery-cache-ttl=0", *flags),
            log=self._directory / "powerdns.log",
        )

    def close(self) -> None:
        for process in self._processes:
            terminate_process(process)

    def put(self, name: str, kind: str, *values: str, ttl: int = 60) -> bool:
        """Replace a record set, as an administrator would."""
        records = [{"content": value, "disabled": False} for value in values]
        rrset = {"name": f"{name}.", "type": kind, "ttl": ttl, "changetype": "REPLACE", "records": records}
        zone = next(zone for zone in self._zones if name.endswith(zone))
        url, body = f"{self._url}/api/v1/servers/localhost/zones/{zone}.", json.dumps({"rrsets": [rrset]})
        request = Request(url, body.encode(), {"X-API-Key": API_KEY}, method="PATCH")
        with self._host.inside(), build_opener(ProxyHandler({})).open(request, timeout=60):
            return True

    def fill(self, count: int) -> None:
        """Add names to the first zone that sort before those of the tests."""
        rows = [(f"a{number}.{self._zones[0]}",) for number in range(count)]
        with closing(sqlite3.connect(self.database)) as database, database:
            database.executemany(
                "INSERT INTO records (domain_id, name, type, content, ttl) VALUES (1, ?, 'A', '192.0.2.1', 60)",
                rows,
            )

    def resolve(self, name: str, kind: str = "A") -> set[str]:
        """Query the server, as a resolver would."""
        with self._host.inside():
            response = dns.query.tcp(dns.message.make_query(name, kind), self._host.address, timeout=60)
        return {str(record) for rrset in response.answer for record in rrset}

    def dump(self) -> set[tuple[str, str, str, int]]:
        """Return the name, type, value and TTL of each record but the SOA."""
        with closing(sqlite3.connect(self.database)) as database:
            return set(database.execute("SELECT name, type, content, ttl FROM records WHERE type != 'SOA'"))
