"""Resolution of the network, secret and config names in flags to IDs.

Specs reference objects by ID, because a name can be reused.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any

from shoal.client.connection.client import Client, Json
from shoal.client.errors import CliError
from shoal.client.flags.attachments import parse_secret_flag
from shoal.client.flags.parser import Flags
from shoal.client.services.create_spec import ResolvedIds
from stack_specs.options.option_values import parse_pairs


def add_variable_secrets(flags: Flags, current: Sequence[Json] = (), *, suffix: str = "") -> Flags:
    """Return the flags with each secret of --secret-env added to the service, unless it already has it."""
    try:
        names = parse_pairs(flags.get_list("secret-env")).values()
    except ValueError:
        return flags  # reported when the options are parsed
    added, removed = flags.get_list(f"secret{suffix}"), flags.get_list("secret-rm")
    references = (*added, *(secret for secret in current if secret["SecretName"] not in removed))
    known = {
        name.removeprefix("/run/secrets/")
        for secret in references
        for name in (secret["SecretName"], (secret.get("File") or {}).get("Name", ""))
    }
    missing = [parse_secret_flag(name) for name in dict.fromkeys(names) if name and name not in known]
    return flags.with_value(f"secret{suffix}", [*added, *missing]) if missing else flags


def resolve_flag_ids(client: Client, flags: Flags, *, suffix: str = "") -> ResolvedIds:
    """Resolve all names that the flags reference.

    `suffix` is "" for `create` and "-add" for `update`. Raises CliError if a network does not exist. Missing
    secrets and configs are reported later, when their flag is processed.
    """
    networks = [attachment["Target"] for attachment in flags.get_list(f"network{suffix}")]
    networks += flags.get_list("network-rm")
    for name in networks:
        if name.startswith("container:"):
            raise CliError(
                f"cannot use --network {name}: tasks can run on any node, so they cannot share a "
                "container's network. Use a swarm-scoped network"
            )
    network_ids = {}
    for name in dict.fromkeys(networks):
        # Use the swarm scope: the engine may have a local network with the same name, which tasks cannot use.
        network_ids[name] = client.get(f"/networks/{name}", {"scope": "swarm"})["Id"]

    secrets = [reference["SecretName"] for reference in flags.get_list(f"secret{suffix}")]
    configs = [reference["ConfigName"] for reference in flags.get_list(f"config{suffix}")]
    credentials = flags.value("credential-spec") or {}
    if "Config" in credentials:
        configs.append(credentials["Config"])
    return ResolvedIds(
        networks=network_ids,
        secrets=fetch_ids_by_name(client, "/secrets", secrets),
        configs=fetch_ids_by_name(client, "/configs", configs),
    )


def resolve_removal_names(client: Client, flags: Flags, container: Mapping[str, Any]) -> Flags:
    """Return the flags with IDs in --secret-rm and --config-rm replaced by names.

    `container` is the service's ContainerSpec. Raises CliError if an object does not exist, as for networks.
    """
    for kind, prefix in (("secret", "Secret"), ("config", "Config")):
        requested = flags.get_list(f"{kind}-rm")
        if not requested:
            continue
        names_by_id = {}
        for reference in container.get(f"{prefix}s") or ():
            names_by_id[reference[f"{prefix}ID"]] = reference[f"{prefix}Name"]
        names = [
            names_by_id.get(name_or_id) or _resolve_name(client, kind, name_or_id, names_by_id.values())
            for name_or_id in requested
        ]
        flags = flags.with_value(f"{kind}-rm", names)
    return flags


def _resolve_name(client: Client, kind: str, name_or_id: str, referenced_names: Container[str]) -> str:
    if name_or_id in referenced_names:
        return name_or_id
    return str(client.get(f"/{kind}s/{name_or_id}")["Spec"]["Name"])


def fetch_ids_by_name(client: Client, path: str, names: Iterable[str]) -> dict[str, str]:
    """Look up secrets or configs by name in a single request. Missing names are omitted from the result."""
    unique = list(dict.fromkeys(names))
    if not unique:
        return {}
    # The filter matches by prefix. The extra entries are harmless.
    return {resource["Spec"]["Name"]: resource["ID"] for resource in client.list(path, {"name": unique})}
