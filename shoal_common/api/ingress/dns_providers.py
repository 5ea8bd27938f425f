"""The supported DNS providers, and parsers for a `PROVIDER=SECRET` setting and its secret."""

import re
from collections.abc import Mapping
from typing import NamedTuple
lazy from difflib import get_close_matches

from shoal_common.api.ingress.dns_key import (
    DEFAULT_TTL,
    DnsKey,
    iter_settings,
    parse_dns_key,
    parse_name_servers,
    parse_ttl,
)

RFC2136 = "rfc2136"
"""Servers that accept dynamic updates, such as BIND, Knot and PowerDNS."""
_LEXICON_PROVIDERS = """
    aliyun arvancloud aurora azure cloudflare cloudns cloudxns conoha constellix desec devnomads digitalocean
    dinahosting directadmin dnsimple dnsmadeeasy dnspark dnspod dnsservices dreamhost dynu easydns easyname
    euserv exoscale flexibleengine gandi gehirn glesys godaddy googleclouddns gratisdns henet hetzner
    hostingde hover httpnet infoblox infomaniak internetbs inwx ionos joker linode linode4 luadns memset
    misaka mythicbeasts namecheap namecom namesilo netcup nfsn njalla nsone onapp online ovh plesk pointhq
    porkbun powerdns rackspace rage4 rcodezero regfish route53 safedns sakuracloud scaleway timeweb transip
    ultradns valuedomain vercel vultr wedos yandex yandexcloud zilore zonomi
"""
LEXICON_PROVIDERS = tuple(_LEXICON_PROVIDERS.split())
"""Omits those that run programs, edit local files or hold one value per name. Also omits those that
need another package.
"""
TESTED_PROVIDERS = (
    "cloudflare",
    "digitalocean",
    "hetzner",
    "ovh",
    "powerdns",
    RFC2136,
    "route53",
    "scaleway",
    "vultr",
)
"""These pass the contract test in integration/ingress/test_dns_providers.py."""
ZONE_REWRITING_PROVIDERS = ("godaddy", "joker", "namecheap", "online", "valuedomain")
"""To change one record, Lexicon writes the whole zone back, or at GoDaddy all records of that type."""


class LexiconCredentials(NamedTuple):
    provider: str
    options: Mapping[str, str]
    ttl: int = DEFAULT_TTL
    name_servers: tuple[str, ...] = ()
    """Asked instead of those in the zone's NS records, to confirm a failover."""

    def __repr__(self) -> str:
        return f"LexiconCredentials(provider={self.provider})"


DnsCredentials = DnsKey | LexiconCredentials


def parse_provider_setting(labels: Mapping[str, str], label: str) -> tuple[str, str]:
    """Return the provider and the name of its secret. Both are empty if unset. Raises ValueError."""
    provider, _, secret = labels.get(label, "").partition("=")
    providers = (RFC2136, *LEXICON_PROVIDERS)
    if provider and provider not in providers:
        similar = get_close_matches(provider[:80].lower(), providers, n=1)
        hint = f"Did you mean {similar[0]}?" if similar else f"Supported providers: {', '.join(providers)}"
        raise ValueError(
            f"label {label}: unknown DNS provider {provider[:80]!r}: expected PROVIDER=SECRET. {hint}"
        )
    if provider and not secret:
        raise ValueError(f"label {label}: expected {provider}=SECRET, where SECRET is a secret name")
    return provider, secret


def parse_dns_credentials(provider: str, data: bytes) -> DnsCredentials:
    """Parse a provider's secret. Raises ValueError, whose message never includes the data.

    Lexicon's options can be written as in its configuration file, its flags or its environment variables.
    """
    if provider not in LEXICON_PROVIDERS:
        return parse_dns_key(data)
    options = {}
    for name, value in iter_settings(data):
        option = name.replace("-", "_").lstrip("_").removeprefix(f"lexicon_{provider}_")
        # A bare base64 token also contains "=".
        if re.fullmatch(r"\w+", option) and value.strip("="):
            options[option.removeprefix("lexicon_")] = value
    ttl = parse_ttl(options.pop("ttl", ""))
    name_servers = parse_name_servers(options.pop("name_servers", ""))
    if not options:
        raise ValueError(f"expected the options of {provider} as NAME=VALUE lines, such as auth_token=TOKEN")
    return LexiconCredentials(provider, options, ttl, name_servers)


def is_private_zone(options: Mapping[str, str | None]) -> bool:
    """Return True if the options select Route 53's private zones, which have no name servers to query."""
    return (options.get("private_zone") or "").lower() in ("true", "yes")
