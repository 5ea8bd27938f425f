"""Reads Traefik's static configuration from its service, and applies it to other services' labels. Pure.

    --entrypoints.web.http.middlewares=staff@swarm --providers.swarm.exposedByDefault=false

The settings are written into each router's labels, so the translation in `labels` fails closed for them too.
Traefik uses only the first of its file, arguments and variables. All three count here, because an image can
hide which one that is, and each of these settings only restricts access.
"""

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from posixpath import join, normpath
lazy import tomllib

from manager.data.mounts import list_mount_targets
from manager.store.indexes import get_published_ports
from manager.store.service_keys import mounts_engine_socket
from manager.web.traefik import labels as traefik
from manager.web.traefik.constraints import matches_constraints
from manager.web.traefik.middlewares import (
    LABEL_PROVIDERS,
    canonical_name,
    find_referenced_middlewares,
    flatten_options,
    load_yaml,
    split_comma_list,
)
from shoal_common.api.ids import Id
from shoal_common.api.ingress.traefik import TraefikSettings
from shoal_common.api.ingress.web import is_subpath
from shoal_common.api.objects import Config
from shoal_common.api.specs import ContainerSpec, Labels, ServiceSpec

_KEPT_OPTION = re.compile(
    r"providers\.(docker|swarm)\.(exposedbydefault|constraints)"
    r"|entrypoints\.[^.]+\.(address|asdefault|http\.(middlewares|tls\.options|redirections\.entrypoint\.to))"
)
_LIST_INDEX = re.compile(r"(\[\d+\]|\.\d+\.?)$")
_DEFAULT_FILES = [
    f"{directory}/traefik.{extension}"
    for directory in ("/etc/traefik", "/root/.config", "")
    for extension in ("toml", "yaml", "yml")
]
_ALL_ADDRESSES = ("", "0.0.0.0", "[::]")
_WEB_ENTRY_POINTS = traefik.HTTP_ENTRYPOINTS | traefik.HTTPS_ENTRYPOINTS


# -- reading -------------------------------------------------------------------------------------------------
def read_settings(
    spec: ServiceSpec, configs: Mapping[Id, Config], middlewares: traefik.Middlewares
) -> TraefikSettings:
    """Return a Traefik service's settings. `middlewares` are those that its entry points may refer to."""
    container = spec.task_template.container
    options = _collect(_iter_variables(container.env)) | _collect(_iter_arguments(container))
    from_file, unread = _read_file(container, configs, options.get("configfile", ""))
    options |= from_file
    has_providers = any(name.startswith("providers") for name in options)
    if not (unread or has_providers) and mounts_engine_socket(spec):
        unread = "its image"
    options = {name: value for name, value in options.items() if _KEPT_OPTION.fullmatch(name)}
    ports = get_published_ports(spec)
    for name, address in options.items():
        # A port that is published on one address limits its entry point in the same way.
        target = address.rpartition(":")[2].partition("/")[0]
        hosts = {port.host_ip for port in ports if str(port.target_port) == target and port.protocol != "udp"}
        if name.endswith(".address") and hosts and "" not in hosts:
            options[name] = f"{min(hosts)}:{target}"
    used = (value for name, value in options.items() if name.endswith(".middlewares"))
    return TraefikSettings(
        service=spec.name,
        options=options,
        middlewares=find_referenced_middlewares(split_comma_list(",".join(used)), middlewares)
        | traefik.collect_middlewares([spec.labels]),
        unread=unread,
        is_public=any(port.published_port in (80, 443) for port in ports),
    )


def _collect(entries: Iterable[tuple[str, str]]) -> dict[str, str]:
    options: dict[str, str] = {}
    for written, value in entries:
        name = _LIST_INDEX.sub("", written.lower())
        is_list = name in options and name.endswith(".middlewares")
        options[name] = f"{options[name]},{value}" if is_list else value.strip()
    return options


def _iter_variables(variables: Iterable[str]) -> Iterator[tuple[str, str]]:
    for name, _, value in (variable.partition("=") for variable in variables):
        if name.upper().startswith("TRAEFIK_"):
            yield name[len("TRAEFIK_") :].replace("_", "."), value


def _iter_arguments(container: ContainerSpec) -> Iterator[tuple[str, str]]:
    words: list[str] = []
    for word in (*container.command, *container.args):
        is_script = not word.startswith("-") and re.search(r"\s--\w", word)  # as in `sh -c`
        words += _split_script(word) if is_script else (word,)
    for word, following in zip(words, (*words[1:], "-"), strict=False):
        name, has_value, value = word.lstrip("-").partition("=")
        if word.startswith("-"):
            yield name, value if has_value else "true" if following.startswith("-") else following


def _split_script(script: str) -> list[str]:
    try:
        return shlex.split(script.replace("\\\n", " "))
    except ValueError:
        return script.split()


def _read_file(
    container: ContainerSpec, configs: Mapping[Id, Config], requested: str
) -> tuple[dict[str, str], str]:
    """Return the options in the configuration file, or its path if the file can't be read."""
    mounted = {
        normpath(join("/", reference.file.name)): configs.get(reference.config_id)
        for reference in container.configs
        if reference.file is not None
    }
    others = list_mount_targets(container)
    others += (
        normpath(join("/run/secrets", secret.file.name)) for secret in container.secrets if secret.file
    )
    for path in (normpath(join("/", requested)),) if requested else _DEFAULT_FILES:
        if (config := mounted.get(path)) is not None:
            with suppress(ValueError, RecursionError):
                data = config.spec.data
                content = tomllib.loads(data.decode()) if path.endswith(".toml") else load_yaml(data)
                return _collect(flatten_options(content)), ""
        if requested or path in mounted:
            return {}, path
        for target in others:
            if is_subpath(path, target):
                return {}, target
    return {}, ""


# -- applying ------------------------------------------------------------------------------------------------
def explain_hidden(settings: TraefikSettings, labels: Labels) -> str:
    """Return why Traefik ignored the service that has these labels, or "" if it served it."""
    for provider in LABEL_PROVIDERS if settings.options else ():
        is_default = settings.options.get(f"providers.{provider}.exposedbydefault", "true")
        if not traefik.is_true(is_default) and not traefik.get_label(labels, "traefik.enable"):
            return (
                f"traefik.enable: not set, and {settings.service} was configured with exposedByDefault=false"
            )
        constraints = settings.options.get(f"providers.{provider}.constraints", "")
        try:
            if constraints and not matches_constraints(constraints, labels):
                return f"traefik.enable: {settings.service} served only the services with {constraints}"
        except ValueError as error:
            return f"traefik.enable: {settings.service} was configured with {error}"
    return ""


def apply_entry_points(settings: TraefikSettings, labels: Labels) -> Labels:
    """Return the labels, with what each router gets from its entry points."""
    entry_points = traefik.group_options(settings.options, "entrypoints.")
    if not entry_points:
        return labels
    result = {
        key: value for key, value in labels.items() if not key.lower().startswith(traefik.ROUTER_PREFIX)
    }
    for name, router in traefik.group_options(labels, traefik.ROUTER_PREFIX).items():
        for option, value in _apply_to_router(router, entry_points).items():
            result[f"{traefik.ROUTER_PREFIX}{name}.{option}"] = value
    return result


def _apply_to_router(router: traefik.Options, entry_points: Mapping[str, traefik.Options]) -> traefik.Options:
    """Shoal has one route for HTTP and HTTPS, so a router gets the rules of all of its entry points."""
    router = dict(router)
    names = split_comma_list(router.get("entrypoints", "").lower())
    if not names:
        names = [name for name, entry in entry_points.items() if traefik.is_true(entry.get("asdefault", ""))]
        if names and _WEB_ENTRY_POINTS.isdisjoint(names):
            router["entrypoints"] = ",".join(names)
        names = [name for name in names or entry_points if name in _WEB_ENTRY_POINTS] or [*entry_points]
    used = [entry_points.get(name, {}) for name in names]
    redirects = [entry.get("http.redirections.entrypoint.to", "").lower() for entry in used]
    if all(redirects):
        # Traefik never reached this router over HTTP, so it must not become an unprotected way in.
        used = [entry_points.get(name, {}) for name in redirects]
        router.setdefault("tls", "true")
    else:
        used = [entry for entry, redirect in zip(used, redirects, strict=True) if not redirect]
    addresses = [entry.get("address", "") for entry in used]
    if all(address.rpartition(":")[0] not in _ALL_ADDRESSES for address in addresses):
        router["entrypoints"] = f"on {addresses[0]}"  # no such name is supported
    if tls_options := [entry["http.tls.options"] for entry in used if entry.get("http.tls.options")]:
        router.setdefault("tls.options", tls_options[0])
    if inherited := [entry["http.middlewares"] for entry in used if entry.get("http.middlewares")]:
        router["middlewares"] = _merge_middlewares((*inherited, router.get("middlewares", "")))
    return router


def _merge_middlewares(lists: Sequence[str]) -> str:
    return ",".join(dict.fromkeys(map(canonical_name, split_comma_list(",".join(lists)))))
