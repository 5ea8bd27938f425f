"""Keys by which `Snapshot.find_services` looks up services, so that a write does not read all of them. Pure.

A key only selects candidates. The rule that decides among them stays with the caller, so a key must cover
every service that the rule can match.
"""

import re
from collections.abc import Iterator
from enum import StrEnum, auto

from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.objects import Service
from shoal_common.api.services.replicas import AUTO_REMOVE, CONTAINER_NAME_LABEL, compose_container_name
from shoal_common.api.services.sidecars import is_one_off
from shoal_common.api.specs import STACK_LABEL, ServiceSpec
from shoal_common.api.storage.system_paths import is_engine_socket

TRAEFIK_IMAGE_NAME = "traefik"
"""Last path component of the Traefik image name."""
_TRAEFIK_SETTING = re.compile(r"providers\.(docker|swarm)|TRAEFIK_PROVIDERS_|traefik\.(ya?ml|toml)")


class ServiceKey(StrEnum):
    WEB = auto()
    """Has HTTP ingress options or allocated routes."""
    HOSTNAME = auto()
    """By each hostname in those options and routes."""
    WEB_SECRET = auto()
    """By the name of each secret in its HTTP ingress options."""
    TRAEFIK_LABELS = auto()
    """Has a label for Traefik."""
    TRAEFIK_IMAGE = auto()
    """May run Traefik."""
    LABEL_PROXY = auto()
    """Is set up like Traefik, whatever its image is called."""
    STATIC_ADDRESS = auto()
    """By each network on which it requests an address: the name or ID, whichever the user specified."""
    GENERATED_NAMES = auto()
    """By the ID of each network on which its replicas or roles have DNS names."""
    PINNED_IMAGE = auto()
    """By the normalized name of its image, if it also has a digest."""
    BACKUP_OPTIONS = auto()
    """Sets a part of the backup policy of its volumes."""
    NAME_STEM = auto()
    """By each result of `list_name_stems`."""
    FROM_MEMBER = auto()
    """A team member has modified it."""
    MOUNTS = auto()
    """Has a mount."""
    AUTO_REMOVE = auto()
    """Is a one-off job that is removed once it has exited."""


def get_compose_stem(service: Service) -> str:
    """Return the Compose name of the service's containers without the replica, or "" outside a stack."""
    stack = service.spec.labels.get(STACK_LABEL, "")
    return stack and compose_container_name(stack, service.spec.name, "").removesuffix("-")


def list_name_stems(service: Service) -> set[str]:
    """Return the service's `container_name`, and its containers' other names without the replica."""
    spec = service.spec
    stems = {get_compose_stem(service)}
    if not service.is_from_member:  # otherwise, its hostnames are not container names
        short_name = spec.name.removeprefix(f"{spec.labels.get(STACK_LABEL, '')}_")
        hostnames = (*stems, short_name if service.extensions.stateful else "")
        stems.update(re.sub(r"[^a-z0-9]", "-", name.lower()) for name in hostnames)
    return {*stems, spec.labels.get(CONTAINER_NAME_LABEL, "")} - {""}


def has_backup_options(service: Service) -> bool:
    options = service.extensions
    return bool(options.backup_schedule or options.backup_keep or options.backup_cmd or options.restore_cmd)


def mentions_traefik_settings(spec: ServiceSpec) -> bool:
    container = spec.task_template.container
    files = [mount.target for mount in container.mounts]
    files += (config.file.name for config in container.configs if config.file is not None)
    return bool(
        _TRAEFIK_SETTING.search("\n".join((*container.command, *container.args, *container.env, *files)))
    )


def mounts_engine_socket(spec: ServiceSpec) -> bool:
    return any(is_engine_socket(mount.source) for mount in spec.task_template.container.mounts)


def _is_set_up_like_traefik(spec: ServiceSpec) -> bool:
    container = spec.task_template.container
    if mentions_traefik_settings(spec):
        return True
    # The settings may be part of the image.
    ports = () if spec.endpoint_spec is None else spec.endpoint_spec.ports
    return mounts_engine_socket(spec) and (
        TRAEFIK_IMAGE_NAME in f"{spec.name} {container.image}"
        or any(port.target_port in (80, 443) for port in ports)
    )


def iter_service_keys(service: Service) -> Iterator[tuple[ServiceKey, str]]:
    """Yield the service's keys, each with its value or ""."""
    options, template = service.extensions, service.spec.task_template
    container = template.container
    image = container.image
    for web in (options.web, None if service.endpoint is None else service.endpoint.web):
        if web is not None:
            yield ServiceKey.WEB, ""
            yield from ((ServiceKey.HOSTNAME, route.host) for route in web.routes)
            yield from ((ServiceKey.WEB_SECRET, name) for name in service.web_secrets if name)
    if any(label.lower().startswith("traefik.") for label in service.spec.labels):
        yield ServiceKey.TRAEFIK_LABELS, ""
    if TRAEFIK_IMAGE_NAME in image:
        yield ServiceKey.TRAEFIK_IMAGE, ""
    has_settings = (
        container.command or container.args or container.env or container.mounts or container.configs
    )
    if has_settings and _is_set_up_like_traefik(service.spec):
        yield ServiceKey.LABEL_PROXY, ""
    if AUTO_REMOVE in service.spec.labels and is_one_off(service.spec):
        yield ServiceKey.AUTO_REMOVE, ""
    for reference in options.network_ip:
        yield ServiceKey.STATIC_ADDRESS, reference
    if options.stateful or options.primary is not None:
        yield from ((ServiceKey.GENERATED_NAMES, network.target) for network in template.networks)
    if "@" in image:
        yield ServiceKey.PINNED_IMAGE, normalize_image_name(image)
    if container.mounts:
        yield ServiceKey.MOUNTS, ""
    if has_backup_options(service):
        yield ServiceKey.BACKUP_OPTIONS, ""
    yield from ((ServiceKey.NAME_STEM, stem) for stem in sorted(list_name_stems(service)))
    if service.is_from_member:
        yield ServiceKey.FROM_MEMBER, ""
