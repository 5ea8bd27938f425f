"""Builds the request of `service run SERVICE COMMAND` from the deployed service. Pure.

The leader adds what a client can't read or decide: the versions of the secrets, the registry login, and the
node that has the first replica's data. See `manager.store.one_offs`.
"""

import re
from collections.abc import Sequence
from contextlib import suppress

from shoal.cli.containers.one_off import build_job_spec
from shoal.client.connection.client import Json
from shoal.client.flags.parser import Flags
from shoal_common.api.services.replicas import AUTO_REMOVE, CONTAINER_NAME_LABEL, RUN_SOURCE
from shoal_common.api.services.service_options import OPTIONS, Inheritor, iter_uninherited_options
from shoal_common.template.escaping import escape_template
from stack_specs.names import NAMESPACE_LABEL
lazy from shoal_common.api.services.templates import TemplateContext, TemplateError, expand_template
lazy from shoal_common.template.values import Struct

_PROXY_LABEL = re.compile(r"traefik\..*|caddy(_\d+)?(\..*)?", re.IGNORECASE)
_ACTION = re.compile(r"\{\{[^{}$]*\}\}")


def copy_service(
    service: Json, flags: Flags, command: Sequence[str], variables: Sequence[str], *, tty: bool
) -> tuple[Json, Json]:
    """Return the job's spec and options."""
    source = service["Spec"]
    key = source["Name"].removeprefix(f"{source['Labels'].get(NAMESPACE_LABEL, '')}_")
    template, container = source["TaskTemplate"], dict(source["TaskTemplate"]["ContainerSpec"])
    # Other tasks can resolve a hostname, and proxies that watch containers read their labels.
    container.pop("Hostname", None)
    labels = container.get("Labels") or {}
    container["Labels"] = {
        name: value
        for name, value in labels.items()
        if name != CONTAINER_NAME_LABEL and not _PROXY_LABEL.fullmatch(name)
    }
    if any(name.lower().startswith("traefik.") for name in labels):
        container["Labels"]["traefik.enable"] = "false"
    container["Env"] = [_bind_to_service(text, service) for text in container.get("Env") or ()]
    container["Mounts"] = [
        {**mount, "Source": _bind_to_service(mount.get("Source", ""), service)}
        for mount in container.get("Mounts") or ()
    ]
    base = {**source, "TaskTemplate": {**template, "ContainerSpec": container}}
    spec = build_job_spec(base, key, flags, command, variables, tty=tty)
    spec["Labels"][RUN_SOURCE] = service["ID"]
    if not flags.is_enabled("detach"):
        spec["Labels"][AUTO_REMOVE] = "true"
    # The command must fit beside the replica whose data it uses. The limits still apply.
    reservations = (spec["TaskTemplate"].get("Resources") or {}).get("Reservations") or {}
    for field in ("NanoCPUs", "MemoryBytes"):
        reservations.pop(field, None)
    return spec, _select_options(service.get("Shoal") or {})


def _select_options(options: Json) -> Json:
    """The command doesn't wait for dependencies, because it may be what repairs them."""
    excluded = {option.name for option in iter_uninherited_options(Inheritor.ONE_OFF)} | {"depends-on"}
    fields = {"Run", *(option.api_field for option in OPTIONS if option.name not in excluded)}
    return {field: value for field, value in options.items() if field in fields}


def _bind_to_service(text: str, service: Json) -> str:
    """Expand the placeholders that describe the service, which would otherwise describe the job."""
    spec = service["Spec"]

    def expand(action: re.Match[str]) -> str:
        if ".Service" in action[0]:
            fields = Struct({"ID": service["ID"], "Name": spec["Name"], "Labels": spec["Labels"]})
            context = TemplateContext(data={"Service": fields})
            with suppress(TemplateError):  # the node expands the others
                return escape_template(expand_template(action[0], context, where="service"))
        return action[0]

    return _ACTION.sub(expand, text)
