"""Service extensions: options that have no field in Docker's service spec. No I/O.

Shoal's client sends them in a header. Other clients can set `io.shoal.*` labels.

Clients resend all labels with every update, so only labels that differ from the previous spec are applied,
and removing a label removes its option. For this comparison the options are flattened by field, with a
separate entry for each `docker run` option and each port that is published on one address.
"""

import base64
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain
from typing import Any

import msgspec

from shoal_common.api.errors import InvalidArgument, InvalidValue
from shoal_common.api.labels import misplaced_label_hint
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.storage.databases import is_exempt
from shoal_common.api.storage.volume_backups import BACKUP_OPTIONS
from shoal_common.api.storage.volumes import STICKY_LABEL
from stack_specs.options.service_options import (
    COMPOUND_OPTIONS,
    LABELS,
    OPTIONS,
    RUN_OPTIONS,
    InvalidOptionError,
    nest_suboptions,
    parse_service_options,
    suggest_option_names,
)

EXTENSIONS_HEADER = "x-shoal-extensions"
REPLACE_ALL_HEADER = "x-shoal-whole"
"""Header that resets all options that the request omits. Sent for stack files, which specify all of them."""
EXTENSION_LABEL_PREFIX = "io.shoal."

FlatOptions = dict[tuple[str, str], Any]
"""Options keyed by (field, subfield). For example, `("Run", "Init")` is `--init`."""
_NESTED_FIELDS = ("Run", "PublishOn")
_log_encoder = msgspec.msgpack.Encoder()


def resolve_extensions(
    header: str | None, spec: ServiceSpec, *, previous: Service | None = None, replace_all: bool = False
) -> Extensions | None:
    """Return the service's extensions after this request, or None if they are unchanged.

    The header takes precedence over a label for the same option.
    """
    labels, previous_labels, previous_extensions = _get_extension_labels(spec), dict[str, str](), Extensions()
    if previous is not None and not replace_all:
        previous_labels, previous_extensions = _get_extension_labels(previous.spec), previous.extensions
    from_header = _decode_header(header) if header else None
    names = labels.keys() | previous_labels.keys()
    changed = {name for name in names if labels.get(name) != previous_labels.get(name)}
    if from_header is None and "publish-on" in labels:
        changed.add("publish-on")  # a newly published port would otherwise listen on all addresses
    if not changed:
        return from_header

    previous_options = _flatten(previous_extensions)
    from_labels = _flatten(parse_extension_labels(labels))
    from_previous_labels = _flatten(_parse_stored_labels(previous_labels))
    # Start from the header or the current options, then apply the changed labels.
    options = dict(previous_options) if from_header is None else _flatten(from_header)
    labeled_keys = _option_keys(labels, from_previous_labels, from_labels)
    for key in _option_keys(changed, from_previous_labels, from_labels):
        if options.get(key) != previous_options.get(key):
            continue  # the header changed this option
        # The removed label did not set the current value, so keep the value.
        if key not in labeled_keys and from_previous_labels.get(key) != previous_options.get(key):
            continue
        options[key] = from_labels.get(key)
    return _unflatten(options)


def find_cleared_backup_options(header: str | None, spec: ServiceSpec) -> tuple[str, ...]:
    """Return the API fields of the backup options that a valid request turns off instead of omitting."""
    labels = _get_extension_labels(spec)
    if not labels and not header:
        return ()
    fields = parse_service_options({name: labels[name] for name in BACKUP_OPTIONS if name in labels})
    if header:
        fields |= msgspec.json.decode(base64.b64decode(header))
    return tuple(field for field in BACKUP_OPTIONS.values() if fields.get(field) in ("", []))


def parse_extension_labels(labels: Mapping[str, str]) -> Extensions:
    """Parse extension labels, keyed by name without the prefix.

    Raises InvalidArgument for an unknown label, which would otherwise be silently ignored.
    """
    for name in sorted(labels.keys() - LABELS.keys()):
        if owner := misplaced_label_hint(EXTENSION_LABEL_PREFIX + name, labels[name]):
            raise InvalidArgument(
                f"label {EXTENSION_LABEL_PREFIX}{name} {owner}",
                code="misplaced_label",
                field=EXTENSION_LABEL_PREFIX + name,
            )
        suggestions = ", ".join(
            EXTENSION_LABEL_PREFIX + label for label in suggest_option_names(name, LABELS)
        )
        raise InvalidArgument(
            f"label {EXTENSION_LABEL_PREFIX}{name} is not supported by this version of Shoal. Supported "
            f"labels include {suggestions}",
            code="unsupported_field",
            field=EXTENSION_LABEL_PREFIX + name,
        )
    options = {LABELS[name]: value for name, value in labels.items()}
    try:
        return msgspec.convert(parse_service_options(nest_suboptions(options)), Extensions)
    except InvalidOptionError as error:
        # The error refers to the option's key path, so map it back to the label.
        name = next(name for name, key in LABELS.items() if key == error.option_path)
        raise InvalidValue(
            f"label {EXTENSION_LABEL_PREFIX}{name}: {error}", EXTENSION_LABEL_PREFIX + name
        ) from error


# -- parsing -------------------------------------------------------------------------------------------------
def _get_extension_labels(spec: ServiceSpec) -> dict[str, str]:
    """Return a service's `io.shoal.*` labels, with the prefix stripped."""
    return {
        name.removeprefix(EXTENSION_LABEL_PREFIX): value
        for name, value in spec.labels.items()
        if name.startswith(EXTENSION_LABEL_PREFIX) and not (name == STICKY_LABEL and is_exempt(spec))
    }


def _decode_header(header: str) -> Extensions:
    """Decode the header, which is base64-encoded JSON because header values are limited in charset."""
    try:
        extensions = msgspec.json.decode(base64.b64decode(header, validate=True), type=Extensions)
        _log_encoder.encode(extensions)  # reject integers that are too large for the Raft log
    except (ValueError, RecursionError, OverflowError) as error:
        raise InvalidValue(f"invalid X-Shoal-Extensions header: {error}", "X-Shoal-Extensions") from error
    return extensions


def _parse_stored_labels(labels: Mapping[str, str]) -> Extensions:
    """Parse previously accepted labels. Returns the defaults if this version finds them invalid."""
    try:
        return parse_extension_labels(labels)
    except InvalidArgument:
        return Extensions()


# -- per-option comparison -----------------------------------------------------------------------------------
def _option_keys(labels: Iterable[str], *option_sets: FlatOptions) -> set[tuple[str, str]]:
    """Return the flattened keys of the options that `labels` set."""
    return set(chain.from_iterable(_option_keys_for_label(label, *option_sets) for label in labels))


def _option_keys_for_label(label: str, *option_sets: FlatOptions) -> Iterator[tuple[str, str]]:
    option = LABELS[label][0] if label in LABELS else ""
    if option in RUN_OPTIONS:
        yield "Run", RUN_OPTIONS[option][0]
    elif option == "publish-on":
        # Each port is a separate option.
        for key in chain(*option_sets):
            if key[0] == "PublishOn":
                yield key
    elif option:
        yield (COMPOUND_OPTIONS.get(option) or OPTIONS[option])[0], ""
    if option == "devices":
        yield "DeviceRequests", ""  # devices with CDI names


def _flatten(extensions: Extensions) -> FlatOptions:
    """Flatten the options that have non-default values."""
    flat: FlatOptions = {}
    for field, value in msgspec.to_builtins(extensions).items():
        if field in _NESTED_FIELDS:
            flat |= {(field, name): part for name, part in value.items()}
        else:
            flat[field, ""] = value
    return flat


def _unflatten(flat: FlatOptions) -> Extensions:
    """Rebuild `Extensions` from flattened options. None marks a removed option."""
    options: dict[str, Any] = {}
    for (field, name), value in flat.items():
        if value is None:
            continue
        if name:
            options.setdefault(field, {})[name] = value
        else:
            options[field] = value
    return msgspec.convert(options, Extensions)
