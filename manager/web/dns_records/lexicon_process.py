"""The subprocess that runs one Lexicon job. No other module imports Lexicon.

Lexicon's providers are written for challenge records, and differ on the zone's apex: some call it `@`, and
some treat it as "any name". Every listing is therefore filtered again before anything is deleted.
"""

import os
import signal
import ssl
import sys
import time
from argparse import ArgumentParser
from collections.abc import Iterator, Mapping
from contextlib import redirect_stdout, suppress
from email.utils import parsedate_to_datetime
from ipaddress import ip_address
from typing import Any
from urllib.parse import quote, quote_plus

import msgspec
import requests
from lexicon._private.discovery import find_providers, load_provider_module
from lexicon.config import ConfigResolver

from cluster.text.escape import escape_control_chars
from manager.web.dns_records.lexicon_zone import JOB_TIMEOUT, Job, JobResult
from manager.web.dns_records.records import ADDRESS_TYPES, Record, RecordChange

REQUEST_TIMEOUT = 20.0
REQUEST_INTERVAL = 0.25
"""Minimum seconds between the starts of two requests."""
DEFAULT_RETRY_AFTER, MAX_RETRY_AFTER = 60.0, 3600.0
MAX_ERROR_LENGTH = 300
_APEX_AS_AT_SIGN = ("azure", "digitalocean", "gandi", "godaddy", "hetzner")


class RateLimited(BaseException):
    """Not an Exception, which some providers would catch and retry."""

    def __init__(self, retry_after: str) -> None:
        seconds = float(retry_after) if retry_after.isdecimal() else DEFAULT_RETRY_AFTER
        with suppress(ValueError):
            seconds = parsedate_to_datetime(retry_after).timestamp() - time.time()
        self.seconds = min(max(seconds, 1.0), MAX_RETRY_AFTER)


class ZoneEditor:
    """An authenticated provider.

    Bypasses `lexicon.client.Client`, which guesses the zone from DNS or from a list that it downloads.
    """

    def __init__(self, job: Job) -> None:
        self._name, options, self._default_ttl = job.credentials
        self._zone = job.zone
        if not find_providers()[self._name]:
            raise ValueError(f"the Python package dns-lexicon[{self._name}] is not installed on the leader")
        provider_class = load_provider_module(self._name).Provider
        parser = ArgumentParser()
        provider_class.configure_parser(parser)
        defaults = vars(parser.parse_args([]))
        if not options.keys() <= defaults.keys():
            raise ValueError(f"the secret has an unknown option. Valid options: {', '.join(defaults)}, ttl")
        values = {
            name: value.lower() == "true" if isinstance(defaults[name], bool) else value
            for name, value in options.items()
        }
        self._config: dict[str, Any] = {
            "provider_name": self._name,
            "domain": job.zone,
            self._name: defaults | values,
        }
        self.provider = provider_class(ConfigResolver().with_dict(self._config))
        self.provider.authenticate()

    def iter_records(self) -> Iterator[Record]:
        yield from map(self._parse, self.provider.list_records())
        if self._name == "cloudflare":
            # Lexicon hides this setting. A record without it would expose the origin.
            path = f"/zones/{self.provider.domain_id}/dns_records"
            for entry in self.provider._get(path, {"proxied": "true", "per_page": 5000})["result"]:  # noqa: SLF001
                yield Record(entry["name"], "ALIAS", "Cloudflare's proxy", 0)

    def apply(self, change: RecordChange) -> None:
        name = "@" if change.name == self._zone and self._name in _APEX_AS_AT_SIGN else change.name
        listed = [(self._parse(entry), entry) for entry in self.provider.list_records(change.type, name)]
        matching = [pair for pair in listed if (pair[0].name, pair[0].type) == (change.name, change.type)]
        values = {record.value for record, _ in matching}
        if change.expected is not None and values != set(change.expected):
            raise ValueError("the records differ from the zone's listing")
        self._config["ttl"] = matching[0][1].get("ttl") if matching else self._default_ttl
        for value in change.add:
            if value not in values and self.provider.create_record(change.type, name, value) is False:
                raise ValueError("the provider did not create the record")
        for record, entry in matching:
            if record.value not in change.delete:
                continue
            # Prefer the value, because some providers use one ID for all records of a name.
            if len(matching) == len(listed):
                self.provider.delete_record(None, change.type, name, entry["content"])
            elif entry.get("id") and sum(other.get("id") == entry["id"] for _, other in listed) == 1:
                self.provider.delete_record(entry["id"])
            else:
                raise ValueError("the provider cannot delete this record without deleting others")

    def _parse(self, entry: Mapping[str, Any]) -> Record:
        name = str(entry["name"]).lower().replace("\\052", "*").removeprefix("@").strip(".") or self._zone
        kind, value = str(entry["type"]), str(entry.get("content") or "").strip('"')
        if kind in ADDRESS_TYPES:
            try:
                value = str(ip_address(value))
            except ValueError:
                kind = "ALIAS"  # Route 53 lists the target's name
        ttl = str(entry.get("ttl"))
        # 1 is Cloudflare's "automatic". Others report nothing for the zone's default, typically an hour.
        seconds = int(ttl) if ttl.isdecimal() else 0
        return Record(name, kind, value, {0: 3600, 1: 300}.get(seconds, seconds))


def run_job(job: Job) -> JobResult:
    try:
        editor = ZoneEditor(job)
        try:
            rejections = _apply_changes(editor, job)
            names = set(job.read)
            records = [record for record in editor.iter_records() if record.name in names] if names else []
            return JobResult(records, rejections)
        finally:
            with suppress(Exception):
                editor.provider.cleanup()
    except RateLimited as limit:
        return JobResult(error="rate limit exceeded", retry_after=limit.seconds)
    except Exception as error:  # noqa: BLE001 - providers raise plain exceptions
        return JobResult(error=_describe_error(error, job))


def _apply_changes(editor: ZoneEditor, job: Job) -> dict[str, str]:
    rejections: dict[str, str] = {}
    for change in job.changes:
        try:
            if change.name not in rejections:
                editor.apply(change)
        except (requests.ConnectionError, requests.Timeout):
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
            raise RateLimited(response.headers.get("Retry-After", ""))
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
