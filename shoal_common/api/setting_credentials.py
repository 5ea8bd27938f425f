"""Masks the credentials in the cluster's settings, and restores them when a client submits a mask. Pure.

Docker's clients update the settings by writing back what they have read. A mask therefore has a digest that
identifies its value. The digest is keyed, so that it can't be used to guess a password. The stored settings
keep the values.
"""

import hmac
import re
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from shoal_common.api.cluster_settings import LABEL_PREFIX, LABELS
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import InvalidValue, NotFound
from shoal_common.api.objects import Cluster
from shoal_common.api.operations.notifications import NOTIFY_LABEL
from shoal_common.api.services.default_logs import PUBLIC_LOG_OPTIONS
from shoal_common.text.receiver_entries import MASK_PREFIX, REMOVE_RECEIVERS_LABEL, split_receiver_entry

_URL_SETTINGS = (NOTIFY_LABEL, LABELS["acme-server"])
"""The labels whose URLs may contain credentials. The others take them from a secret."""
_MASK = re.compile(rf"{MASK_PREFIX}[0-9a-f]{{12}}")
_URL_CREDENTIALS = re.compile(
    r"(?<=://)(?<!sftp://)[^\s/,]+(?=@)"  # the user, which can be a token. SFTP needs its user's name
    r"|(?:(?<=://)|(?<=^s3:))[^\s/:@]*:(?!/|\d+[/,])\S*(?=@)"  # a user and password, but no port or scheme
    r"|(?<=\?)\S+"
    r"|(?<=://)(?P<plain>[^\s/:@?]*:(?!/|\d+[/,])[^\s?]*)"  # no @ follows, so don't look for one again
)
_RECEIVER_URL = re.compile(r"(?P<scheme>[^:/]+://)(?P<user>[^/?#]*@)?(?P<host>[^/?#]*)(?P<rest>.*)")

_Conceal = Callable[[str], str]
"""Returns the text that stands for a credential."""


def conceal_url(text: str, conceal: _Conceal = lambda _: "xxxxx") -> str:
    """Replace the user, password and query of a URL in the text."""
    has_url = "://" in text or text.startswith("s3:")
    return _URL_CREDENTIALS.sub(lambda match: match["plain"] or conceal(match[0]), text) if has_url else text


def mask_credentials(cluster: Cluster) -> ClusterSpec:
    """Return the settings as clients may see them."""
    return _mask(cluster)[0]


def restore_credentials(requested: ClusterSpec, cluster: Cluster) -> ClusterSpec:
    """Return a client's settings with the values behind their masks, and without removed receivers."""
    _, values = _mask(cluster)

    def reveal(match: re.Match[str]) -> str:
        if match[0] not in values:
            raise InvalidValue(
                f"the setting with {match[0]} is a masked value that this cluster doesn't have. Specify the "
                "whole value",
                "Spec",
            )
        return values[match[0]]

    def restore(text: str) -> str:
        return _MASK.sub(reveal, text)

    def restore_receiver(address: str) -> str:
        # The mask stands for the whole URL.
        match = _MASK.search(address)
        return reveal(match) if match else address

    spec = _map_values(requested, url=restore, option=restore, receiver=restore_receiver)
    labels = dict(spec.labels)
    removed = labels.pop(REMOVE_RECEIVERS_LABEL, "").split()
    if removed or labels.get(NOTIFY_LABEL):
        # A client can't tell which of the masked receivers it has replaced or removed.
        entries = {split_receiver_entry(entry)[1]: entry for entry in labels.pop(NOTIFY_LABEL, "").split()}
        if not entries.keys() >= set(removed):
            raise NotFound(
                "cannot remove the receiver: no receiver has this URL. No changes were made",
                code="not_found",
                kind="receiver",
            )
        if kept := [entry for address, entry in entries.items() if address not in removed]:
            labels[NOTIFY_LABEL] = " ".join(kept)
    return replace(spec, labels=labels)


def check_no_credentials(before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Reject a new URL with credentials in a setting that many responses repeat, such as a secret's name."""
    for name, value in after.items():
        is_new = name.startswith(LABEL_PREFIX) and name not in _URL_SETTINGS and value != before.get(name)
        if is_new and conceal_url(value) != value:
            raise InvalidValue(
                f"label {name}: a URL in this setting must not contain credentials or a query, because it is "
                "visible to all users. Store credentials in a secret",
                name,
            )


def _mask(cluster: Cluster) -> tuple[ClusterSpec, dict[str, str]]:
    """Return the masked settings, and the value behind each mask."""
    key, values = cluster.root_ca.key or cluster.join_tokens.manager.encode(), dict[str, str]()

    def conceal(value: str) -> str:
        mask = MASK_PREFIX + hmac.digest(key, value.encode(), "sha256").hex()[:12]
        values[mask] = value
        return mask

    def conceal_receiver(address: str) -> str:
        # Chat services put the token in the path.
        url = _RECEIVER_URL.fullmatch(address)
        if url is None or not (url["user"] or url["rest"].strip("/")):
            return address
        return f"{url['scheme']}{url['host']}/{conceal(address)}"

    spec = _map_values(
        cluster.spec, url=lambda text: conceal_url(text, conceal), option=conceal, receiver=conceal_receiver
    )
    return spec, values


def _map_values(spec: ClusterSpec, *, url: _Conceal, option: _Conceal, receiver: _Conceal) -> ClusterSpec:
    """Apply a function to each value that can hold a credential. Only Shoal's labels are settings."""
    labels = dict(spec.labels)
    for name, value in spec.labels.items():
        if name == NOTIFY_LABEL:
            entries = map(split_receiver_entry, value.split())
            labels[name] = " ".join(events + receiver(address) for events, address in entries)
        elif name.startswith(LABEL_PREFIX):
            labels[name] = url(value)
    external_cas = tuple(
        replace(ca, url=url(ca.url), options={name: option(value) for name, value in ca.options.items()})
        for ca in spec.ca_config.external_cas
    )
    log_driver = spec.task_defaults.log_driver
    if log_driver is not None:
        options = log_driver.options.items()
        log_driver = replace(
            log_driver,
            options={name: value if name in PUBLIC_LOG_OPTIONS else option(value) for name, value in options},
        )
    return replace(
        spec,
        labels=labels,
        ca_config=replace(spec.ca_config, external_cas=external_cas),
        task_defaults=replace(spec.task_defaults, log_driver=log_driver),
    )
