"""Implements `ZoneApi` for Amazon Route 53.

It signs its own requests (Signature Version 4). `boto3` is large, and would bypass the job's request limits.
"""

import hmac
import time
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from importlib import import_module
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode
from xml.etree.ElementTree import Element, fromstring
from xml.sax.saxutils import escape

import requests

from manager.web.dns_records.lexicon_api import Edit, Entry, RateLimited
from manager.web.dns_records.records import ADDRESS_TYPES
from shoal_common.api.ingress.dns_providers import is_private_zone

HOST, VERSION = "route53.amazonaws.com", "2013-04-01"
THROTTLING_DELAY = 5.0
"""In seconds. Route 53 limits the requests of each second, and sends no Retry-After."""
_NEXT_PAGE = {"name": "NextRecordName", "type": "NextRecordType", "identifier": "NextRecordIdentifier"}


class AccessKey(NamedTuple):
    id: str
    secret: str
    token: str | None = None


def sign_request(
    key: AccessKey, method: str, path: str, query: str, body: bytes, *, stamp: str
) -> dict[str, str]:
    """Return the headers. `query` is encoded and sorted, and `stamp` has the form 20260131T120000Z."""
    headers = {
        "host": HOST,
        "x-amz-date": stamp,
        **({"x-amz-security-token": key.token} if key.token else {}),
    }
    names, lines = ";".join(headers), "".join(f"{name}:{value}\n" for name, value in headers.items())
    request = "\n".join((method, path, query, lines, names, sha256(body).hexdigest()))
    scope = f"{stamp[:8]}/us-east-1/route53/aws4_request"
    text = "\n".join(("AWS4-HMAC-SHA256", stamp, scope, sha256(request.encode()).hexdigest()))
    digest = f"AWS4{key.secret}".encode()
    for part in (*scope.split("/"), text):
        digest = hmac.digest(digest, part.encode(), "sha256")
    fields = f"Credential={key.id}/{scope}, SignedHeaders={names}, Signature={digest.hex()}"
    return {**headers, "authorization": f"AWS4-HMAC-SHA256 {fields}"}


def _load_key(options: Mapping[str, Any]) -> AccessKey:
    """Without a key in the secret, use the host's credentials if `boto3` is installed to find them."""
    key_id = options["auth_access_key"] or options["auth_username"]
    secret = options["auth_access_secret"] or options["auth_token"]
    if key_id and secret:
        return AccessKey(key_id, secret)
    try:
        found = None if key_id or secret else import_module("boto3").Session().get_credentials()
    except ImportError:
        found = None
    if found is None:
        raise ValueError("the secret needs auth_access_key and auth_access_secret")
    return AccessKey(*found.get_frozen_credentials()[:3])


def _get_text(element: Element, path: str) -> str:
    return element.findtext("/".join(f"{{*}}{tag}" for tag in path.split("/")), "")


class Route53Api:
    def __init__(self, _provider: str, options: Mapping[str, Any], zone: str) -> None:
        self._key, self._session = _load_key(options), requests.Session()
        self._path = f"{self._find_zone(zone, options)}/rrset"

    def _find_zone(self, zone: str, options: Mapping[str, Any]) -> str:
        """Prefer the public zone to a private one of the same name."""
        if zone_id := options["zone_id"]:  # one secret serves every zone, but its ID names only one
            path = f"/hostedzone/{zone_id.rpartition('/')[2]}"
            if _get_text(self._call("GET", path), "HostedZone/Name") == f"{zone}.":
                return path
        listing = self._call("GET", "/hostedzonesbyname", dnsname=zone)
        wanted = "true" if is_private_zone(options) else "false"
        for is_private in (wanted,) if options["private_zone"] else ("false", "true"):
            for item in listing.iterfind(".//{*}HostedZone"):
                if (_get_text(item, "Name"), _get_text(item, "Config/PrivateZone")) == (
                    f"{zone}.",
                    is_private,
                ):
                    return _get_text(item, "Id")
        raise ValueError(f"the account has no such hosted zone: {zone}")

    def list_entries(self) -> Iterator[Entry]:
        query: dict[str, str] = {}
        while True:
            page = self._call("GET", self._path, **query)
            for item in page.iterfind(".//{*}ResourceRecordSet"):
                name, kind, ttl = (_get_text(item, tag) for tag in ("Name", "Type", "TTL"))
                target = _get_text(item, "AliasTarget/DNSName")
                # Only sets with a routing policy have an identifier.
                if kind in ADDRESS_TYPES and (target or _get_text(item, "SetIdentifier")):
                    yield Entry(name, "ALIAS", target or "a routing policy", None)
                else:
                    yield from (
                        Entry(name, kind, one.text or "", ttl) for one in item.iterfind(".//{*}Value")
                    )
            if _get_text(page, "IsTruncated") != "true":
                return
            query = {key: value for key, tag in _NEXT_PAGE.items() if (value := _get_text(page, tag))}

    def edit(self, edit: Edit) -> None:
        """The batch is atomic, and fails if the set has changed since it was listed."""
        changes = _format_change("DELETE", edit, [entry.value for entry in edit.existing])
        changes += _format_change("CREATE", edit, edit.list_result())
        body = (
            f'<ChangeResourceRecordSetsRequest xmlns="https://{HOST}/doc/{VERSION}/">'
            f"<ChangeBatch><Changes>{changes}</Changes></ChangeBatch></ChangeResourceRecordSetsRequest>"
        )
        self._call("POST", f"{self._path}/", body=body)

    def close(self) -> None:
        self._session.close()

    def _call(self, method: str, path: str, *, body: str = "", **query: str) -> Element:
        path, encoded = f"/{VERSION}{path}", urlencode(sorted(query.items()), quote_via=quote)
        stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        headers = sign_request(self._key, method, path, encoded, body.encode(), stamp=stamp)
        response = self._session.request(
            method, f"https://{HOST}{path}", params=encoded, data=body.encode(), headers=headers
        )
        if response.status_code == 400 and any(
            f"<Code>{code}<" in response.text for code in ("Throttling", "PriorRequestNotComplete")
        ):
            raise RateLimited(THROTTLING_DELAY)
        response.raise_for_status()
        return fromstring(response.content)


def _format_change(action: str, edit: Edit, values: Sequence[str]) -> str:
    if not values:
        return ""
    records = "".join(f"<ResourceRecord><Value>{escape(value)}</Value></ResourceRecord>" for value in values)
    return (
        f"<Change><Action>{action}</Action><ResourceRecordSet><Name>{escape(edit.name)}.</Name>"
        f"<Type>{edit.type}</Type><TTL>{edit.ttl}</TTL><ResourceRecords>{records}</ResourceRecords>"
        "</ResourceRecordSet></Change>"
    )
