"""The interface to a provider's API within a job's subprocess, and its implementation for untested providers.

Lexicon's providers are written for challenge records, and differ on the zone's apex: some call it `@`, and
some treat it as "any name". Their filters therefore never decide which addresses a zone contains.
"""

from argparse import ArgumentParser
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from lexicon._private.discovery import load_provider_module
from lexicon.config import ConfigResolver

from shoal_common.api.ingress.dns_providers import LexiconCredentials

_APEX_AS_AT_SIGN = ("azure", "gandi", "godaddy", "hetzner")


class RateLimited(BaseException):
    """Not an Exception, which some providers would catch and retry."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds


class Entry(NamedTuple):
    """A record as the provider spells it."""

    name: str
    """Includes the zone."""
    type: str
    value: str
    ttl: Any
    id: Any = None


class Edit(NamedTuple):
    """A change of one record set."""

    name: str
    type: str
    existing: Sequence[Entry]
    add: Sequence[str]
    delete: Sequence[Entry]
    ttl: Any
    """That of the existing records, if there are any."""

    def quote(self, value: str) -> str:
        """Return the value as a zone file has it."""
        return f'"{value}"' if self.type == "TXT" else value

    def list_result(self) -> list[str]:
        kept = [entry.value for entry in self.existing if entry not in self.delete]
        return [*kept, *map(self.quote, self.add)]


class ZoneApi(Protocol):
    def list_entries(self) -> Iterable[Entry]:
        """Return the whole zone. An address that the provider rewrites or selects has the type ALIAS."""
        ...

    def edit(self, edit: Edit) -> None:
        """Add before deleting, unless the change is atomic."""
        ...

    def close(self) -> None: ...


def parse_options(credentials: LexiconCredentials) -> dict[str, Any]:
    """Return every option of the provider. Raises ValueError if the secret has an unknown one."""
    parser = ArgumentParser()
    load_provider_module(credentials.provider).Provider.configure_parser(parser)
    defaults = vars(parser.parse_args([]))
    if not credentials.options.keys() <= defaults.keys():
        raise ValueError(
            f"the secret has an unknown option. Valid options: {', '.join(defaults)}, ttl, name_servers"
        )
    return defaults | {
        name: value.lower() == "true" if isinstance(defaults[name], bool) else value
        for name, value in credentials.options.items()
    }


def to_relative_name(name: str, zone: str) -> str:
    """The apex has an empty name."""
    return name.removesuffix(zone).removesuffix(".")


class LexiconApi:
    """Implements `ZoneApi`.

    Bypasses `lexicon.client.Client`, which guesses the zone from DNS or from a list that it downloads.
    """

    def __init__(self, provider: str, options: Mapping[str, Any], zone: str, challenge: str = "") -> None:
        """With `challenge`, list only that name's TXT records, which a partial listing might omit."""
        self._zone, self._challenge = zone, challenge
        self._apex = "@" if provider in _APEX_AS_AT_SIGN else zone
        self._config: dict[str, Any] = {"provider_name": provider, "domain": zone, provider: dict(options)}
        self._provider = load_provider_module(provider).Provider(ConfigResolver().with_dict(self._config))
        self._provider.authenticate()

    def list_entries(self) -> Iterable[Entry]:
        query = ("TXT", self._spell(self._challenge)) if self._challenge else ()
        return [
            Entry(item["name"], item["type"], item.get("content") or "", item.get("ttl"), item.get("id"))
            for item in self._provider.list_records(*query)
        ]

    def edit(self, edit: Edit) -> None:
        name = self._spell(edit.name)
        # Find out what a deletion by name would select.
        selected = self._provider.list_records(edit.type, name) if edit.delete else []
        self._config["ttl"] = edit.ttl
        for value in edit.add:
            if self._provider.create_record(edit.type, name, value) is False:
                raise ValueError("the provider did not create the record")
        ids = [item.get("id") for item in selected or self._provider.list_records()] if edit.delete else []
        is_exact = sorted(str(item["name"]) for item in selected) == sorted(
            str(entry.name) for entry in edit.existing
        )
        for entry in edit.delete:
            # Prefer the value, because some providers use one ID for all records of a name.
            if is_exact:
                self._provider.delete_record(None, edit.type, name, entry.value)
            elif entry.id and ids.count(entry.id) == 1:
                self._provider.delete_record(entry.id)
            else:
                raise ValueError("the provider cannot delete this record without deleting others")

    def close(self) -> None:
        self._provider.cleanup()

    def _spell(self, name: str) -> str:
        return self._apex if name == self._zone else name
