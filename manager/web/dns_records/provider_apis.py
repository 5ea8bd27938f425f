"""Implements `ZoneApi` for the tested providers, except Route 53.

Lexicon's own methods list the zone again for every edit, in small pages or record by record, and some miss
the apex. These classes list it once, and edit it by the IDs in that listing.
"""

import re
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Any

import requests

from manager.web.dns_records.lexicon_api import Edit, Entry, LexiconApi, ZoneApi, to_relative_name

_ZONE_FILE_LINE = re.compile(r"(\S*)\s+(?:(\d+)\s+)?IN\s+(\S+)\s+(.*)")


class _JsonApi:
    def __init__(self, url: str, headers: Mapping[str, str], zone: str) -> None:
        self._url, self._zone, self._session = url, zone, requests.Session()
        self._session.headers.update(headers)

    def _call(self, method: str, path: str, body: Any = None, **query: str | int) -> Any:
        response = self._session.request(method, self._url + path, params=query, json=body)
        response.raise_for_status()
        return response.json() if response.content else None

    def close(self) -> None:
        self._session.close()


def _build_bearer_header(options: Mapping[str, Any]) -> dict[str, str]:
    return {"Authorization": f"Bearer {options['auth_token']}"}


class CloudflareApi(_JsonApi):
    def __init__(self, _provider: str, options: Mapping[str, Any], zone: str) -> None:
        headers = _build_bearer_header(options)
        if options["auth_username"]:
            headers = {"X-Auth-Email": options["auth_username"], "X-Auth-Key": options["auth_token"]}
        super().__init__("https://api.cloudflare.com/client/v4/zones", headers, zone)
        self._path = f"/{self._find_zone(options['zone_id'])}/dns_records"

    def _find_zone(self, zone_id: str | None) -> str:
        # One secret serves every zone, but its ID names only one.
        if zone_id and self._call("GET", f"/{zone_id}")["result"]["name"] == self._zone:
            return zone_id
        for item in self._iter_items("", 50):
            if item["name"] == self._zone:
                return str(item["id"])
        raise ValueError(f"the credentials have no access to a zone named {self._zone}")

    def _iter_items(self, path: str, page_size: int) -> Iterator[Any]:
        for page in count(1):
            response = self._call("GET", path, page=page, per_page=page_size)
            yield from response["result"]
            if page >= response["result_info"]["total_pages"]:
                return

    def list_entries(self) -> Iterator[Entry]:
        for item in self._iter_items(self._path, 1000):
            yield Entry(item["name"], item["type"], item["content"], item["ttl"], item["id"])
            if item.get("proxied"):  # a record without this setting would expose the origin
                yield Entry(item["name"], "ALIAS", "Cloudflare's proxy", None)

    def edit(self, edit: Edit) -> None:
        for value in edit.add:
            record = {"name": edit.name, "type": edit.type, "content": value, "ttl": edit.ttl}
            self._call("POST", self._path, record)
        for entry in edit.delete:
            self._call("DELETE", f"{self._path}/{entry.id}")


class DigitalOceanApi(_JsonApi):
    def __init__(self, _provider: str, options: Mapping[str, Any], zone: str) -> None:
        url = f"https://api.digitalocean.com/v2/domains/{zone}/records"
        super().__init__(url, _build_bearer_header(options), zone)

    def list_entries(self) -> Iterator[Entry]:
        for page in count(1):
            response = self._call("GET", "", page=page, per_page=200)
            for item in response["domain_records"]:
                yield Entry(
                    f"{item['name']}.{self._zone}", item["type"], item["data"], item["ttl"], item["id"]
                )
            if "next" not in response.get("links", {}).get("pages", {}):
                return

    def edit(self, edit: Edit) -> None:
        name = to_relative_name(edit.name, self._zone) or "@"
        for value in edit.add:
            self._call("POST", "", {"name": name, "type": edit.type, "data": value, "ttl": edit.ttl})
        for entry in edit.delete:
            self._call("DELETE", f"/{entry.id}")


class HetznerApi(_JsonApi):
    def __init__(self, options: Mapping[str, Any], zone: str) -> None:
        super().__init__("https://api.hetzner.cloud/v1/zones", _build_bearer_header(options), zone)

    def list_entries(self) -> Iterator[Entry]:
        page = 1
        while page:
            response = self._call("GET", f"/{self._zone}/rrsets", page=page, per_page=50)
            for item in response["rrsets"]:
                for record in item["records"]:
                    yield Entry(f"{item['name']}.{self._zone}", item["type"], record["value"], item["ttl"])
            page = response["meta"]["pagination"]["next_page"]

    def edit(self, edit: Edit) -> None:
        path = f"/{self._zone}/rrsets/{to_relative_name(edit.name, self._zone) or '@'}/{edit.type}/actions"
        if edit.add:
            records = [{"value": edit.quote(value)} for value in edit.add]
            self._run_action(f"{path}/add_records", {"records": records, "ttl": edit.ttl})
        if edit.delete:
            records = [{"value": entry.value} for entry in edit.delete]
            self._run_action(f"{path}/remove_records", {"records": records})

    def _run_action(self, path: str, body: Any) -> None:
        action = self._call("POST", path, body)["action"]
        while action["status"] == "running":  # the job paces its requests
            action = self._call("GET", f"/actions/{action['id']}")["action"]
        if action["status"] != "success":
            raise ValueError(action["error"]["message"])


def open_hetzner(_provider: str, options: Mapping[str, Any], zone: str) -> ZoneApi:
    if len(options["auth_token"] or "") == 32:
        raise ValueError(
            "the token belongs to Hetzner's former DNS Console, whose API has closed. Create an API token in "
            "the Hetzner Console, and update the secret"
        )
    return HetznerApi(options, zone)


class OvhApi(LexiconApi):
    """Lexicon signs the requests. The zone is read as a file, because each record takes a request."""

    def _call(self, method: str, path: str, body: Any = None, **query: str) -> Any:
        return self._provider._request(method, f"/domain/zone/{self._zone}{path}", body, query)  # noqa: SLF001

    def list_entries(self) -> Iterator[Entry]:
        name, default_ttl = self._zone, None
        for line in self._call("GET", "/export").splitlines():
            if line.startswith("$TTL"):
                default_ttl = line.split()[1]
            elif not line.startswith(";") and (match := _ZONE_FILE_LINE.match(line)):
                owner, ttl, kind, value = match.groups()
                if owner:  # otherwise, that of the previous line
                    name = owner if owner.endswith(".") else f"{owner}.{self._zone}"
                yield Entry(name, kind, value.strip(), ttl or default_ttl)

    def edit(self, edit: Edit) -> None:
        name, doomed = (
            to_relative_name(edit.name, self._zone),
            {entry.value.strip('"') for entry in edit.delete},
        )
        ids = self._call("GET", "/record", fieldType=edit.type, subDomain=name) if doomed else []
        try:
            for value in edit.add:
                record = {
                    "subDomain": name,
                    "fieldType": edit.type,
                    "target": value,
                    "ttl": int(edit.ttl or 0),
                }
                self._call("POST", "/record", record)
            for record_id in ids:
                # The filter is a pattern, and an empty one matches every name.
                record = self._call("GET", f"/record/{record_id}")
                if record["subDomain"] == name and (value := str(record["target"]).strip('"')) in doomed:
                    self._call("DELETE", f"/record/{record_id}")
                    doomed.remove(value)
                if not doomed:
                    break
        finally:
            self._call("POST", "/refresh")


class PowerDnsApi(LexiconApi):
    """Lexicon connects, also through a Unix socket, and notifies the secondary servers."""

    _is_edited = False

    def list_entries(self) -> Iterator[Entry]:
        if self._is_edited:
            self._provider._zone_data = None  # noqa: SLF001 - Lexicon's copy of the zone
        for item in self._provider.zone_data()["rrsets"]:
            for record in item["records"]:
                if not record["disabled"]:
                    yield Entry(item["name"], item["type"], record["content"], item["ttl"])

    def edit(self, edit: Edit) -> None:
        self._is_edited, values = True, edit.list_result()
        records = [{"content": value, "disabled": False} for value in values]
        for item in self._provider.zone_data()["rrsets"]:
            if (item["name"], item["type"]) == (f"{edit.name}.", edit.type):
                records += [
                    one for one in item["records"] if one["disabled"] and one["content"] not in values
                ]
        rrset = {"name": f"{edit.name}.", "type": edit.type, "ttl": edit.ttl, "records": records}
        self._provider._patch(f"/zones/{self._zone}.", {"rrsets": [{**rrset, "changetype": "REPLACE"}]})  # noqa: SLF001
        self._provider.notify_slaves()


class ScalewayApi(_JsonApi):
    def __init__(self, _provider: str, options: Mapping[str, Any], zone: str) -> None:
        url = f"https://api.scaleway.com/domain/v2beta1/dns-zones/{zone}/records"
        super().__init__(url, {"X-Auth-Token": options["auth_secret_key"]}, zone)

    def list_entries(self) -> Iterator[Entry]:
        seen = 0
        for page in count(1):
            response = self._call("GET", "", page=page, page_size=100)
            for item in response["records"]:
                # Such as `geo_ip_config` and `weighted_config`.
                is_dynamic = any(value for key, value in item.items() if key.endswith("_config"))
                kind = "ALIAS" if is_dynamic else item["type"]
                yield Entry(f"{item['name']}.{self._zone}", kind, item["data"], item["ttl"], item["id"])
            seen += len(response["records"])
            if not response["records"] or seen >= response["total_count"]:
                return

    def edit(self, edit: Edit) -> None:
        record = {"name": to_relative_name(edit.name, self._zone), "type": edit.type, "ttl": edit.ttl}
        changes: list[Any] = [{"add": {"records": [{**record, "data": edit.quote(one)}]}} for one in edit.add]
        changes += [{"delete": {"id": entry.id}} for entry in edit.delete]
        body = {"changes": changes, "disallow_new_zone_creation": True, "return_all_records": False}
        self._call("PATCH", "", body)


class VultrApi(_JsonApi):
    def __init__(self, _provider: str, options: Mapping[str, Any], zone: str) -> None:
        super().__init__(
            f"https://api.vultr.com/v2/domains/{zone}/records", _build_bearer_header(options), zone
        )

    def list_entries(self) -> Iterator[Entry]:
        query: dict[str, str] = {}
        while query.get("cursor") != "":
            response = self._call("GET", "", per_page=500, **query)
            for item in response["records"]:
                yield Entry(
                    f"{item['name']}.{self._zone}", item["type"], item["data"], item["ttl"], item["id"]
                )
            query["cursor"] = response["meta"]["links"]["next"]

    def edit(self, edit: Edit) -> None:
        record = {"name": to_relative_name(edit.name, self._zone), "type": edit.type, "ttl": edit.ttl}
        for value in edit.add:
            self._call("POST", "", {**record, "data": edit.quote(value), "priority": 0})
        for entry in edit.delete:
            self._call("DELETE", f"/{entry.id}")
