"""Mocks of the hosted DNS providers' APIs, written from their documentation.

A mock serves HTTPS under the provider's own hostname on a lab host, which has no route out. It keeps its
records in the database of a real PowerDNS, which plays the provider's name servers. Like the real service, it
demands credentials, pages its listings, and treats a name as relative or absolute.
"""

import hashlib
import hmac
import json
import re
import sqlite3
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, quote, unquote, urlsplit
from xml.etree.ElementTree import fromstring

from testkit.certificates import self_signed
from testkit.netlab import Host
from testkit.servers.powerdns import PowerDns

TOKEN = "mock-credential"


class Request(NamedTuple):
    method: str
    target: str
    headers: Message
    body: bytes

    @property
    def query(self) -> dict[str, str]:
        return dict(parse_qsl(urlsplit(self.target).query, keep_blank_values=True))

    @property
    def json(self) -> Any:
        require(self.headers.get_content_type() == "application/json", "expected JSON", 415)
        return json.loads(self.body)


class Row(NamedTuple):
    id: int
    name: str
    type: str
    value: str
    ttl: int


class Rejected(Exception):
    """Has the status and the message."""


def require(condition: object, message: str, status: int = 400) -> None:
    if not condition:
        raise Rejected(status, message)


class MockProvider:
    hostname: str
    secret = f"auth_token={TOKEN}\n"
    default_page_size: int
    max_page_size: int
    apex = ""
    routes: Sequence[tuple[str, str]]
    """The pattern of a method and a path, and the name of its handler."""

    def __init__(self, server: PowerDns, zones: Sequence[str]) -> None:
        self._server, self.zones = server, zones
        self.listings = 0
        """How often a zone's first page was requested."""

    def is_authorized(self, request: Request) -> bool:
        return request.headers["Authorization"] == f"Bearer {TOKEN}"

    def respond(self, request: Request) -> Any:
        """Return XML as bytes, None for no content, or a JSON value."""
        require(self.is_authorized(request), "invalid credentials", 401)
        for pattern, handler in self.routes:
            if match := re.fullmatch(pattern, f"{request.method} {unquote(urlsplit(request.target).path)}"):
                return getattr(self, handler)(request, *match.groups())
        raise Rejected(404, "no such route")

    def execute(self, statement: str, *values: object) -> list[Any]:
        with closing(sqlite3.connect(self._server.database, timeout=60)) as database, database:
            database.execute("PRAGMA synchronous = OFF")
            return database.execute(statement, values).fetchall()

    def list_rows(self, zone: str) -> list[Row]:
        require(zone in self.zones, "no such zone", 404)
        rows = self.execute(
            "SELECT records.id, records.name, records.type, content, ttl FROM records JOIN domains ON "
            "domain_id = domains.id WHERE domains.name = ? AND records.type != 'SOA' ORDER BY 2, 3, 1",
            zone,
        )
        return [Row(*row) for row in rows]

    def list_sets(self, zone: str) -> list[list[Row]]:
        return [list(rows) for _, rows in groupby(self.list_rows(zone), key=lambda row: row[1:3])]

    def insert(self, zone: str, name: str, kind: str, value: str, ttl: int) -> int:
        require(isinstance(ttl, int), "the TTL must be a number")
        value = f'"{value}"' if kind == "TXT" and not value.startswith('"') else value
        require(all(row[1:4] != (name, kind, value) for row in self.list_rows(zone)), "duplicate record")
        rows = self.execute(
            "INSERT INTO records (domain_id, name, type, content, ttl) "
            "SELECT id, ?, ?, ?, ? FROM domains WHERE name = ? RETURNING id",
            *(name, kind, value, ttl, zone),
        )
        return int(rows[0][0])

    def delete(self, _request: Request, zone: str, row_id: int | str) -> Any:
        require(any(row.id == int(row_id) for row in self.list_rows(zone)), "no such record", 404)
        self.execute("DELETE FROM records WHERE id = ?", row_id)

    def shorten(self, name: str, zone: str) -> str:
        return self.apex if name == zone else name.removesuffix(f".{zone}")

    def expand(self, name: str, zone: str) -> str:
        return zone if name == self.apex else f"{name}.{zone}"

    def select_page(
        self, items: Sequence[Any], page: int | str, size: str | None
    ) -> tuple[Sequence[Any], int]:
        """Return the page and the number of the last one."""
        count = min(int(size or self.default_page_size), self.max_page_size)
        self.listings += int(page) == 1
        return items[(int(page) - 1) * count :][:count], -(-len(items) // count)


class Cloudflare(MockProvider):
    """The secret has the first zone's ID. The real limit of a page is higher."""

    hostname, default_page_size, max_page_size = "api.cloudflare.com", 100, 100
    secret = f"auth_token={TOKEN}\nzone_id=zone0\n"
    routes = (
        ("GET /client/v4/zones", "list_zones"),
        (r"GET /client/v4/zones/zone(\d)", "get_zone"),
        (r"GET /client/v4/zones/zone(\d)/dns_records", "list_records"),
        (r"POST /client/v4/zones/zone(\d)/dns_records", "create"),
        (r"DELETE /client/v4/zones/zone(\d)/dns_records/(\d+)", "remove"),
    )

    def list_zones(self, request: Request) -> Any:
        require(int(request.query.get("per_page", 20)) <= 50, "per_page is too large")
        page = int(request.query.get("page", 1))
        result = [self.get_zone(request, str(page - 1))["result"]]
        return {"result": result, "result_info": {"page": page, "total_pages": len(self.zones)}}

    def get_zone(self, _request: Request, index: str) -> Any:
        return {"result": {"id": f"zone{index}", "name": self.zones[int(index)]}}

    def list_records(self, request: Request, index: str) -> Any:
        page = int(request.query.get("page", 1))
        rows, last = self.select_page(
            self.list_rows(self.zones[int(index)]), page, request.query.get("per_page")
        )
        result = [
            {"id": str(row.id), "name": row.name, "type": row.type, "content": row.value, "ttl": row.ttl}
            for row in rows
        ]
        return {"result": result, "result_info": {"page": page, "total_pages": last}}

    def create(self, request: Request, index: str) -> Any:
        zone, body = self.zones[int(index)], request.json
        name = body["name"] if f".{body['name']}".endswith(f".{zone}") else f"{body['name']}.{zone}"
        return {"result": {"id": str(self.insert(zone, name, body["type"], body["content"], body["ttl"]))}}

    def remove(self, request: Request, index: str, row_id: str) -> Any:
        self.delete(request, self.zones[int(index)], row_id)
        return {"result": {"id": row_id}}


class DigitalOcean(MockProvider):
    hostname, default_page_size, max_page_size, apex = "api.digitalocean.com", 20, 200, "@"
    routes = (
        ("GET /v2/domains/([^/]+)/records", "list_records"),
        ("POST /v2/domains/([^/]+)/records", "create"),
        (r"DELETE /v2/domains/([^/]+)/records/(\d+)", "delete"),
    )

    def list_records(self, request: Request, zone: str) -> Any:
        page = int(request.query.get("page", 1))
        rows, last = self.select_page(self.list_rows(zone), page, request.query.get("per_page"))
        records = [
            {
                "id": row_id,
                "name": self.shorten(name, zone),
                "type": kind,
                "data": value.strip('"'),
                "ttl": ttl,
            }
            for row_id, name, kind, value, ttl in rows
        ]
        following = f"https://{self.hostname}/v2/domains/{zone}/records?page={page + 1}"
        return {"domain_records": records, "links": {"pages": {"next": following}} if page < last else {}}

    def create(self, request: Request, zone: str) -> Any:
        body = request.json
        row_id = self.insert(zone, self.expand(body["name"], zone), body["type"], body["data"], body["ttl"])
        return {"domain_record": {**body, "id": row_id}}


class Hetzner(MockProvider):
    """A change takes effect only when its action is polled."""

    hostname, default_page_size, max_page_size, apex = "api.hetzner.cloud", 25, 50, "@"
    routes = (
        ("GET /v1/zones/actions/1", "finish_action"),
        ("GET /v1/zones/([^/]+)/rrsets", "list_records"),
        (r"POST /v1/zones/([^/]+)/rrsets/([^/]+)/(\w+)/actions/(add|remove)_records", "start_action"),
    )

    def list_records(self, request: Request, zone: str) -> Any:
        page = int(request.query.get("page", 1))
        sets, last = self.select_page(self.list_sets(zone), page, request.query.get("per_page"))
        rrsets = [
            {
                "name": self.shorten(rows[0].name, zone),
                "type": rows[0].type,
                "ttl": rows[0].ttl,
                "records": [{"value": row.value} for row in rows],
            }
            for rows in sets
        ]
        return {"rrsets": rrsets, "meta": {"pagination": {"next_page": page + 1 if page < last else None}}}

    def start_action(self, request: Request, *arguments: str) -> Any:
        self._action: tuple[Any, ...] = (request.json, *arguments)
        return {"action": {"id": 1, "status": "running", "error": None}}

    def finish_action(self, request: Request) -> Any:
        body, zone, name, kind, verb = self._action
        name = self.expand(name, zone)
        rows = {row.value: row for row in self.list_rows(zone) if row[1:3] == (name, kind)}
        for value in (record["value"] for record in body["records"]):
            require(kind != "TXT" or value.startswith('"'), "TXT values must be quoted", 422)
            if verb == "add":
                require(all(row.ttl == body["ttl"] for row in rows.values()), "the TTL differs", 422)
                self.insert(zone, name, kind, value, body["ttl"])
            else:
                self.delete(request, zone, rows[value].id)
        return {"action": {"id": 1, "status": "success", "error": None}}


class Ovh(MockProvider):
    """Has no pages. The name servers get a change when the zone is refreshed."""

    hostname, max_page_size = "eu.api.ovh.com", 20
    secret = (
        "auth_entrypoint=ovh-eu\nauth_application_key=application\nauth_consumer_key=consumer\n"
        f"auth_application_secret={TOKEN}\n"
    )
    routes = (
        ("GET /1.0/auth/time", "get_time"),
        ("GET /1.0/domain/zone/?", "list_zones"),
        ("GET /1.0/domain/zone/([^/]+)/status", "get_status"),
        ("GET /1.0/domain/zone/([^/]+)/export", "export"),
        ("GET /1.0/domain/zone/([^/]+)/record", "list_ids"),
        (r"GET /1.0/domain/zone/([^/]+)/record/(\d+)", "get_record"),
        ("POST /1.0/domain/zone/([^/]+)/record", "create"),
        (r"DELETE /1.0/domain/zone/([^/]+)/record/(\d+)", "remove"),
        ("POST /1.0/domain/zone/([^/]+)/refresh", "refresh"),
    )
    _deleted: frozenset[int] = frozenset()

    def is_authorized(self, request: Request) -> bool:
        if request.target == "/1.0/auth/time":
            return True
        stamp, url = request.headers["X-Ovh-Timestamp"], f"https://{self.hostname}{request.target}"
        text = "+".join((TOKEN, "consumer", request.method, url, request.body.decode(), stamp))
        signature = f"$1${hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()}"
        given = [request.headers[f"X-Ovh-{name}"] for name in ("Application", "Consumer", "Signature")]
        return given == ["application", "consumer", signature]

    def list_rows(self, zone: str) -> list[Row]:
        return [row for row in super().list_rows(zone) if row.id not in self._deleted]

    def get_time(self, _request: Request) -> Any:
        return int(time.time())

    def list_zones(self, _request: Request) -> Any:
        return self.zones

    def get_status(self, _request: Request, _zone: str) -> Any:
        return {"isDeployed": True}

    def export(self, _request: Request, zone: str) -> Any:
        self.listings += 1
        lines = ["$TTL 3600", "@\tIN SOA ns.example.org. root.example.org. (1 60 60 60 60)"]
        for row in sorted(self.list_rows(zone), key=lambda row: row.name != zone):
            lines.append(f"{self.shorten(row.name, zone):20} {row.ttl} IN {row.type:6} {row.value}")
        return "\n".join(lines)

    def list_ids(self, request: Request, zone: str) -> Any:
        kind, name = request.query.get("fieldType"), request.query.get("subDomain")
        rows = (row for row in reversed(self.list_rows(zone)) if not kind or row.type == kind)
        return [row.id for row in rows if not name or self.shorten(row.name, zone) == name]

    def get_record(self, _request: Request, zone: str, row_id: str) -> Any:
        (row,) = (row for row in self.list_rows(zone) if row.id == int(row_id))
        name = self.shorten(row.name, zone)
        return {"id": row.id, "subDomain": name, "fieldType": row.type, "target": row.value, "ttl": row.ttl}

    def create(self, request: Request, zone: str) -> Any:
        body = request.json
        name = self.expand(body["subDomain"], zone)
        row_id = self.insert(zone, name, body["fieldType"], body["target"], body["ttl"])
        self.execute("UPDATE records SET disabled = 1 WHERE id = ?", row_id)
        return {**body, "id": row_id}

    def remove(self, _request: Request, _zone: str, row_id: str) -> Any:
        self._deleted |= {int(row_id)}

    def refresh(self, _request: Request, _zone: str) -> Any:
        self.execute("UPDATE records SET disabled = 0 WHERE disabled")
        for row_id in self._deleted:
            self.execute("DELETE FROM records WHERE id = ?", row_id)
        self._deleted = frozenset()


class Route53(MockProvider):
    """Each zone has a private twin that is listed first, and that nothing may access."""

    hostname, default_page_size, max_page_size = "route53.amazonaws.com", 300, 300
    secret = f"auth_access_key=AKIDMOCK\nauth_access_secret={TOKEN}\n"
    routes = (
        ("GET /2013-04-01/hostedzonesbyname", "list_zones"),
        (r"GET /2013-04-01/hostedzone/PUBLIC(\d)/rrset", "list_records"),
        (r"POST /2013-04-01/hostedzone/PUBLIC(\d)/rrset/?", "change"),
    )
    _NAMESPACE = "https://route53.amazonaws.com/doc/2013-04-01/"

    def is_authorized(self, request: Request) -> bool:
        fields = dict(re.findall(r"(\w+)=([^, ]+)", request.headers.get("Authorization", "")))
        stamp, signed = request.headers.get("X-Amz-Date", ""), fields.get("SignedHeaders", "").split(";")
        scope = [stamp[:8], "us-east-1", "route53", "aws4_request"]
        if fields.get("Credential") != "/".join(["AKIDMOCK", *scope]) or "host" not in signed:
            return False
        canonical = [
            request.method,
            urlsplit(request.target).path,
            "&".join(f"{key}={quote(value, safe='')}" for key, value in sorted(request.query.items())),
            *(f"{name}:{request.headers[name]}" for name in sorted(signed)),
            "",
            ";".join(sorted(signed)),
            hashlib.sha256(request.body).hexdigest(),
        ]
        key = f"AWS4{TOKEN}".encode()
        for part in scope:
            key = hmac.digest(key, part.encode(), "sha256")
        digest = hashlib.sha256("\n".join(canonical).encode()).hexdigest()
        text = f"AWS4-HMAC-SHA256\n{stamp}\n{'/'.join(scope)}\n{digest}"
        return hmac.compare_digest(fields["Signature"], hmac.digest(key, text.encode(), "sha256").hex())

    def _wrap(self, operation: str, content: str) -> bytes:
        return f'<{operation}Response xmlns="{self._NAMESPACE}">{content}</{operation}Response>'.encode()

    def list_zones(self, request: Request) -> bytes:
        zones = "".join(
            f"<HostedZone><Id>/hostedzone/{kind}{index}</Id><Name>{zone}.</Name>"
            f"<Config><PrivateZone>{is_private}</PrivateZone></Config></HostedZone>"
            for zone, index in sorted((zone, index) for index, zone in enumerate(self.zones))
            if zone >= request.query.get("dnsname", "")
            for kind, is_private in (("PRIVATE", "true"), ("PUBLIC", "false"))
        )
        content = f"<HostedZones>{zones}</HostedZones><IsTruncated>false</IsTruncated>"
        return self._wrap("ListHostedZonesByName", content)

    def list_records(self, request: Request, index: str) -> bytes:
        def spell(row: Row) -> str:
            return row.name.replace("*", "\\052") + "."

        start = (
            request.query.get("name", "").replace("\\052", "*").rstrip("."),
            request.query.get("type", ""),
        )
        self.listings += not start[0]
        sets = [rows for rows in self.list_sets(self.zones[int(index)]) if rows[0][1:3] >= start]
        content = "".join(
            f"<ResourceRecordSet><Name>{spell(rows[0])}</Name><Type>{rows[0].type}</Type><TTL>{rows[0].ttl}</TTL>"
            "<ResourceRecords>"
            + "".join(f"<ResourceRecord><Value>{row.value}</Value></ResourceRecord>" for row in rows)
            + "</ResourceRecords></ResourceRecordSet>"
            for rows in sets[: self.max_page_size]
        )
        end = "<IsTruncated>false</IsTruncated>"
        for row, *_ in sets[self.max_page_size :][:1]:
            end = (
                f"<IsTruncated>true</IsTruncated><NextRecordName>{spell(row)}</NextRecordName>"
                f"<NextRecordType>{row.type}</NextRecordType>"
            )
        return self._wrap(
            "ListResourceRecordSets", f"<ResourceRecordSets>{content}</ResourceRecordSets>{end}"
        )

    def change(self, request: Request, index: str) -> bytes:
        zone, spaces = self.zones[int(index)], {"": self._NAMESPACE}
        for change in fromstring(request.body).iterfind("ChangeBatch/Changes/Change", spaces):
            action, name, kind, ttl = (
                change.findtext(f".//{tag}", "", spaces) for tag in ("Action", "Name", "Type", "TTL")
            )
            name = name.replace("\\052", "*").rstrip(".")
            values = [value.text or "" for value in change.iterfind(".//Value", spaces)]
            rows = [row for row in self.list_rows(zone) if row[1:3] == (name, kind)]
            require(values and (kind != "TXT" or all(value[0] == '"' for value in values)), "InvalidInput")
            if action == "DELETE":
                require(
                    {row[3:] for row in rows} == {(one, int(ttl)) for one in values}, "InvalidChangeBatch"
                )
                for row in rows:
                    self.delete(request, zone, row.id)
            else:
                require(action == "CREATE" and not rows, "InvalidChangeBatch")
                for value in values:
                    self.insert(zone, name, kind, value, int(ttl))
        return self._wrap("ChangeResourceRecordSets", "<ChangeInfo><Status>PENDING</Status></ChangeInfo>")


class Scaleway(MockProvider):
    hostname, default_page_size, max_page_size = "api.scaleway.com", 20, 100
    secret = f"auth_secret_key={TOKEN}\n"
    routes = (
        ("GET /domain/v2beta1/dns-zones/([^/]+)/records", "list_records"),
        ("PATCH /domain/v2beta1/dns-zones/([^/]+)/records", "change"),
    )

    def is_authorized(self, request: Request) -> bool:
        return request.headers["X-Auth-Token"] == TOKEN

    def list_records(self, request: Request, zone: str) -> Any:
        every = self.list_rows(zone)
        rows, _ = self.select_page(every, request.query.get("page", 1), request.query.get("page_size"))
        records = [
            {"id": str(row_id), "name": self.shorten(name, zone), "type": kind, "data": value, "ttl": ttl}
            for row_id, name, kind, value, ttl in rows
        ]
        return {"records": records, "total_count": len(every)}

    def change(self, request: Request, zone: str) -> Any:
        for change in request.json["changes"]:
            if "delete" in change:
                self.delete(request, zone, change["delete"]["id"])
            for record in change.get("add", {}).get("records", ()):
                self.insert(
                    zone, self.expand(record["name"], zone), record["type"], record["data"], record["ttl"]
                )
        return {"records": []}


class Vultr(MockProvider):
    hostname, default_page_size, max_page_size = "api.vultr.com", 100, 500
    routes = (
        ("GET /v2/domains/([^/]+)/records", "list_records"),
        ("POST /v2/domains/([^/]+)/records", "create"),
        (r"DELETE /v2/domains/([^/]+)/records/(\d+)", "delete"),
    )

    def list_records(self, request: Request, zone: str) -> Any:
        page = int(request.query.get("cursor", "cursor1").removeprefix("cursor"))
        rows, last = self.select_page(self.list_rows(zone), page, request.query.get("per_page"))
        records = [
            {"id": str(row_id), "name": self.shorten(name, zone), "type": kind, "data": value, "ttl": ttl}
            for row_id, name, kind, value, ttl in rows
        ]
        return {"records": records, "meta": {"links": {"next": f"cursor{page + 1}" if page < last else ""}}}

    def create(self, request: Request, zone: str) -> Any:
        body = request.json
        require(body["type"] != "TXT" or body["data"].startswith('"'), "TXT values must be quoted")
        row_id = self.insert(zone, self.expand(body["name"], zone), body["type"], body["data"], body["ttl"])
        return {"record": {**body, "id": str(row_id)}}


MOCKS: dict[str, type[MockProvider]] = {
    mock.__name__.lower(): mock for mock in (Cloudflare, DigitalOcean, Hetzner, Ovh, Route53, Scaleway, Vultr)
}


@contextmanager
def serve_mock(mock: MockProvider, host: Host, certificate: Path) -> Iterator[None]:
    """Serve on the host's port 443, and write the certificate that clients must trust."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"  # keeps connections, as the real APIs do
        disable_nagle_algorithm = True

        def answer(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            try:
                result = mock.respond(Request(self.command, self.path, self.headers, body))
                status = 204 if result is None else 200
            except Rejected as error:
                status, result = error.args
            if not isinstance(result, bytes):
                result = b"" if result is None else json.dumps(result).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(result)))
            self.end_headers()
            self.wfile.write(result)

        do_GET = do_POST = do_PATCH = do_DELETE = answer  # noqa: N815

        def log_message(self, *_: object) -> None:
            pass

    certificate.write_bytes(self_signed(mock.hostname))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    with host.inside():
        server = ThreadingHTTPServer((host.address, 443), Handler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
