"""Client-side encoding of service extensions, the options that the Docker API has no field for.

Does no I/O, except to read seccomp profiles. An extension has three equivalent forms:

    shoal service update --files-in-place ...   flag             `build_headers_from_flags`
    x-shoal: {files_in_place: ...}              stack file key   `parse_stack_extensions`
    io.shoal.files-in-place=...                 label            parsed by the daemon

Extensions are sent in a header of the create or update request. They cannot be part of the spec, because the
Docker CLI drops unknown fields when it updates a service. The Docker daemon ignores the header.
`stack_specs.options.service_options` parses the values.
"""

import base64
import json
from collections.abc import Mapping, Sequence
from typing import Any

from shoal.client.errors import CliError, UsageError
from shoal.client.flags.parser import Flags
from shoal.client.util.files import read_file
from shoal_common.api.network.publish_keys import format_address_key
from stack_specs.errors import FieldError
from stack_specs.options.service_options import (
    COMPOUND_OPTIONS,
    FLAGS,
    InvalidOptionError,
    nest_suboptions,
    parse_service_options,
    parse_x_shoal,
)
lazy from stack_specs.options.seccomp import inline_seccomp_profile
lazy from stack_specs.options.web import remove_routes

EXTENSIONS_HEADER = "X-Shoal-Extensions"
REPLACE_ALL_HEADER = "X-Shoal-Whole"
"""Header that makes the daemon remove all extensions that the request does not specify."""
LABEL_PREFIX = "io.shoal."
READ_ONLY_FIELDS = frozenset(
    {"Canaries", "HostNames", "PendingReason", "Rebalancing", "Runs", "SpecVersions"}
)
"""Status fields that `service inspect` shows alongside the extensions. Updates do not send them back."""


def build_headers_from_flags(flags: Flags, current: Mapping[str, Any] | None = None) -> dict[str, str]:
    """Return the extensions header for the flags, or {} if no extension flag is set.

    The flags are merged over `current`, the service's extensions as shown by `inspect`. Raises a usage error
    that names the flag if a value is invalid.
    """
    existing = {field: value for field, value in (current or {}).items() if field not in READ_ONLY_FIELDS}
    options = nest_suboptions(
        {key_path: _read_flag_value(flags, flag) for flag, key_path in FLAGS.items() if flag in flags}
    )
    if "web-rm" in flags:
        options.setdefault("web", {})
        existing["Web"] = _remove_hostnames(existing.get("Web") or {}, flags.get_list("web-rm"))

    removed: dict[str, None] = {}
    # Flags such as --no-readiness remove an option together with its sub-options.
    for option, (field, _) in COMPOUND_OPTIONS.items():
        if not flags.is_enabled(f"no-{option}"):
            continue
        if option in options:
            raise CliError(f"--no-{option} conflicts with the other {option} flags")
        removed[field] = None

    try:
        changes = {**parse_service_options(options, existing), **removed}
    except InvalidOptionError as error:
        flag = next(flag for flag, key_path in FLAGS.items() if key_path == error.option_path)
        raise UsageError(f"--{flag}: {error}", code=125) from error

    # The host address is a Shoal extension to Docker's --publish flag.
    old_addresses = existing.get("PublishOn") or {}
    addresses = merge_publish_addresses(
        old_addresses, [*flags.get_list("publish"), *flags.get_list("publish-add")]
    )
    if addresses != old_addresses:
        changes["PublishOn"] = addresses
    return encode_extensions_header({**existing, **changes}) if changes else {}


def _remove_hostnames(current: Mapping[str, Any], removed: Sequence[str]) -> dict[str, Any]:
    """Return the HTTP ingress options without the hostnames passed to --web-rm."""
    try:
        return remove_routes(current, removed)
    except ValueError as error:
        raise UsageError(f"--web-rm: {error}", code=125) from error
    except LookupError as lookup_error:
        raise CliError(f"--web-rm: {lookup_error}") from lookup_error


def _read_flag_value(flags: Flags, name: str) -> Any:
    """Return a flag's value. Inlines seccomp profiles, because their files are on the client's host."""
    if name != "security-opt":
        return flags.value(name)
    try:
        return [inline_seccomp_profile(option, read_file) for option in flags.get_list(name)]
    except ValueError as error:
        raise CliError(str(error)) from error


def merge_publish_addresses(current: Mapping[str, str], added: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return the host address of each published port, for example {"8080/tcp": "10.0.0.1"}.

    Ports published on all addresses, the only form that the Docker API supports, have no entry. Republishing
    a port discards its previous address.
    """
    addresses = dict(current)
    for port in added:
        key = format_address_key(port["Protocol"], port.get("PublishedPort"), port.get("TargetPort", 0))
        addresses.pop(key, None)
        if "HostIP" in port:
            addresses[key] = port["HostIP"]
    return addresses


def parse_stack_extensions(x_shoal: Mapping[str, Any], service: str) -> dict[str, Any]:
    """Parse a service's `x-shoal` mapping into API fields. Raises CliError that includes the key path."""
    try:
        return parse_x_shoal(x_shoal, ("x-shoal",))
    except FieldError as error:
        raise CliError(f"service {service}: {error}") from error


def build_deploy_headers(
    x_shoal: Mapping[str, Any], service: str, labels: Mapping[str, str], current: Mapping[str, Any] | None
) -> dict[str, str]:
    """Return the request headers for a stack deploy. Extensions that are no longer in the file are removed.

    Only the daemon parses extension labels, so the client cannot compute the full set if the service has any.
    It then sends REPLACE_ALL_HEADER, and the daemon removes the extensions that are in neither the labels nor
    the header.
    """
    options = parse_stack_extensions(x_shoal, service)
    has_labels = any(label.startswith(LABEL_PREFIX) for label in labels)
    if has_labels:
        return {REPLACE_ALL_HEADER: "true", **(encode_extensions_header(options) if options else {})}
    # Send an empty set to clear the service's existing extensions.
    had_options = (current or {}).keys() - READ_ONLY_FIELDS
    return encode_extensions_header(options) if options or had_options else {}


def encode_extensions_header(fields: Mapping[str, Any]) -> dict[str, str]:
    """Encode extension fields as a base64 JSON request header."""
    return {EXTENSIONS_HEADER: base64.b64encode(json.dumps(fields, separators=(",", ":")).encode()).decode()}


def preserve_autoscaled_replicas(current: Mapping[str, Any], mode: dict[str, Any]) -> None:
    """Copy an autoscaled service's current replica count into `mode`.

    The count in the file is only the initial value, and applying it on every deploy would undo the scaling.
    However, 0 still stops the service, and a stopped service restarts with the count in the file.
    """
    current_mode = current.get("Replicated") or {}
    new_mode = mode.get("Replicated") or {}
    if current_mode.get("Replicas") and new_mode.get("Replicas"):
        new_mode["Replicas"] = current_mode["Replicas"]
