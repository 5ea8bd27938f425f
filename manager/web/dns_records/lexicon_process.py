"""The subprocess that runs one job against a provider's API. The daemon itself never imports Lexicon.

A job lists the zone once. That listing answers a read, and is also what an edit is checked against.
"""

import os
import signal
import ssl
import sys
import time
from collections.abc import Callable, Mapping, Set
from contextlib import redirect_stdout, suppress
from email.utils import parsedate_to_datetime
from ipaddress import ip_address
from typing import Any
from urllib.parse import quote, quote_plus

import msgspec
import requests

from manager.web.dns_records import provider_apis
from manager.web.dns_records.lexicon_api import Edit, Entry, LexiconApi, RateLimited, ZoneApi, parse_options
from manager.web.dns_records.lexicon_zone import JOB_TIMEOUT, Job, JobResult
from manager.web.dns_records.records import ADDRESS_TYPES, Record, RecordChange
from manager.web.dns_records.route53_api import Route53Api
from shoal_common.text.escape import escape_control_chars

REQUEST_TIMEOUT = 20.0
REQUEST_INTERVAL = 0.25
"""Minimum seconds between the starts of two requests."""
DEFAULT_RETRY_AFTER, MAX_RETRY_AFTER = 60.0, 3600.0
MAX_ERROR_LENGTH = 300
_APIS: Mapping[str, Callable[[str, Mapping[str, Any], str], ZoneApi]] = {
    "cloudflare": provider_apis.CloudflareApi,
    "digitalocean": provider_apis.DigitalOceanApi,
    "hetzner": provider_apis.open_hetzner,
    "ovh": provider_apis.OvhApi,
    "powerdns": provider_apis.PowerDnsApi,
    "route53": Route53Api,
    "scaleway": provider_apis.ScalewayApi,
    "vultr": provider_apis.VultrApi,
}


class ZoneEditor:
    def __init__(self, api: ZoneApi, job: Job) -> None:
        self._api, self._zone, self._default_ttl = api, job.zone, job.credentials.ttl
        self._list()

    def _list(self) -> None:
        self._listing = [(self._parse(entry), entry) for entry in self._api.list_entries()]
        self._edited = set[tuple[str, str]]()

    def read(self, names: Set[str]) -> list[Record]:
        return [record for record, _ in self._listing if record.name in names]

    def apply(self, change: RecordChange) -> None:
        key = (change.name, change.type)
        if key in self._edited:
            self._list()
        matching = [(record.value, entry) for record, entry in self._listing if record[:2] == key]
        values = {value for value, _ in matching}
        if change.expected is not None and values != set(change.expected):
            raise ValueError("the records were changed by someone else")
        existing = [entry for _, entry in matching]
        add = [value for value in change.add if value not in values]
        delete = [entry for value, entry in matching if value in change.delete]
        if add or delete:
            self._edited.add(key)
            self._api.edit(
                Edit(*key, existing, add, delete, existing[0].ttl if existing else self._default_ttl)
            )

    def _parse(self, entry: Entry) -> Record:
        name = str(entry.name).lower().replace("\\052", "*").removeprefix("@").strip(".") or self._zone
        kind, value = str(entry.type), str(entry.value).strip('"')
        if kind in ADDRESS_TYPES:
            try:
                value = str(ip_address(value))
            except ValueError:
                kind = "ALIAS"  # some providers list the target's name
        # 1 is Cloudflare's "automatic". Others report nothing for the zone's default, typically an hour.
        seconds = int(entry.ttl) if str(entry.ttl).isdecimal() else 0
        return Record(name, kind, value, {0: 3600, 1: 300}.get(seconds, seconds))


def run_job(job: Job) -> JobResult:
    try:
        api = _open_api(job)
        try:
            editor = ZoneEditor(api, job)
            return JobResult(editor.read(set(job.read)), _apply_changes(editor, job))
        finally:
            with suppress(Exception):
                api.close()
    except RateLimited as limit:
        return JobResult(error="rate limit exceeded", retry_after=limit.seconds)
    except Exception as error:  # noqa: BLE001 - providers raise plain exceptions
        return JobResult(error=_describe_error(error, job))


def _open_api(job: Job) -> ZoneApi:
    provider, options = job.credentials.provider, parse_options(job.credentials)
    if provider in _APIS:
        return _APIS[provider](provider, options, job.zone)
    is_challenge = not job.read and [change.type for change in job.changes] == ["TXT"]
    return LexiconApi(provider, options, job.zone, job.changes[0].name if is_challenge else "")


def _apply_changes(editor: ZoneEditor, job: Job) -> dict[str, str]:
    rejections: dict[str, str] = {}
    for change in job.changes:
        try:
            if change.name not in rejections:
                editor.apply(change)
        except requests.ConnectionError, requests.Timeout:
            raise
        except Exception as error:  # noqa: BLE001 - providers raise plain exceptions
            rejections[change.name] = _describe_error(error, job)
    return rejections


def _describe_error(error: Exception, job: Job) -> str:
    """Omit URLs and the secret's values. Some providers put credentials in the query string."""
    if isinstance(error, requests.HTTPError) and error.response is not None:
        text = f"status {error.response.status_code}: {error.response.text or error.response.reason}"
    elif isinstance(error, requests.exceptions.SSLError):
        text = "the TLS handshake with the API failed"
    elif isinstance(error, requests.ConnectionError | requests.Timeout):
        text = "the API is not responding"
    else:
        text = str(error) or type(error).__name__
    for value in sorted(job.credentials.options.values(), key=len, reverse=True):
        for spelling in (value, quote(value), quote_plus(value)):
            text = text.replace(spelling, "***")
    return escape_control_chars(" ".join(text.split())[:MAX_ERROR_LENGTH])


def _parse_retry_after(text: str) -> float:
    seconds = float(text) if text.isdecimal() else DEFAULT_RETRY_AFTER
    with suppress(ValueError):
        seconds = parsedate_to_datetime(text).timestamp() - time.time()
    return min(max(seconds, 1.0), MAX_RETRY_AFTER)


def _limit_requests() -> None:
    """Give every request a timeout, pace requests, and stop at a rate limit. Lexicon has no hook for this."""
    adapter: Any = requests.adapters.HTTPAdapter
    send, daemon, next_start = adapter.send, os.getppid(), 0.0

    def send_limited(self: object, request: object, **options: object) -> object:
        nonlocal next_start
        time.sleep(max(0.0, next_start - time.monotonic()))
        next_start = time.monotonic() + REQUEST_INTERVAL
        if os.getppid() != daemon:
            sys.exit(1)  # another leader is taking over
        response = send(self, request, **{**options, "timeout": REQUEST_TIMEOUT})
        if response.status_code == 429:
            raise RateLimited(_parse_retry_after(response.headers.get("Retry-After", "")))
        return response

    adapter.send = send_limited


def main() -> None:
    signal.alarm(JOB_TIMEOUT + 5)  # in case the daemon is killed
    # Trust the host's CAs, as the daemon does.
    trusted = ssl.get_default_verify_paths()
    os.environ.setdefault("REQUESTS_CA_BUNDLE", trusted.cafile or trusted.capath or "")
    _limit_requests()
    with redirect_stdout(sys.stderr):
        result = run_job(msgspec.json.decode(sys.stdin.buffer.read(), type=Job))
    sys.stdout.buffer.write(msgspec.json.encode(result))


if __name__ == "__main__":
    main()
