"""Whether two task templates produce the same container, so that no task needs replacing. Pure."""

from msgspec.structs import replace

from shoal_common.api.objects import Template
from shoal_common.api.services.extensions import list_fields
from shoal_common.api.services.service_options import Effect
from shoal_common.api.specs import SECOND, ContainerSpec, Mount, Resources, RestartPolicy
from shoal_common.api.values import Value

DEFAULT_RESTART_CONDITION = "any"
DEFAULT_RESTART_DELAY = 5 * SECOND
_IGNORED_OPTIONS = {field: getattr(Template(), field) for field in list_fields(Effect.NEXT_TASK)}


def are_equivalent_templates(first: Template, second: Template) -> bool:
    return first == second or normalize_template(first) == normalize_template(second)


def normalize_template(template: Template) -> Template:
    """Return a canonical template for comparison: container fields only, defaults applied, lists sorted.

    Clients send back specs with the defaults that Docker filled in, and may reorder lists.
    """
    spec = template.spec
    container = spec.container_spec
    networks = tuple(replace(network, aliases=_sort_unique(network.aliases)) for network in spec.networks)
    spec = replace(
        spec,
        restart_policy=_normalize_restart_policy(spec.restart_policy or RestartPolicy()),
        container_spec=None if container is None else _normalize_container(container),
        # Placement does not affect the container. `satisfies_placement` checks it separately.
        placement=None,
        resources=_normalize_resources(spec.resources or Resources()),
        networks=_sort_unique(networks),
    )
    return replace(
        template,
        service_name="",
        service_labels={},
        spec=spec,
        host_ports=_sort_unique(template.host_ports),
        **_IGNORED_OPTIONS,
    )


def _normalize_restart_policy(policy: RestartPolicy) -> RestartPolicy:
    return replace(
        policy,
        condition=policy.condition or DEFAULT_RESTART_CONDITION,
        delay=DEFAULT_RESTART_DELAY if policy.delay is None else policy.delay,
        max_attempts=policy.max_attempts or 0,
        window=policy.window or 0,
    )


def _normalize_resources(resources: Resources) -> Resources:
    reservations = _none_if_empty(resources.reservations)
    if reservations is not None:
        reservations = replace(reservations, generic_resources=_sort_unique(reservations.generic_resources))
    return Resources(limits=_none_if_empty(resources.limits), reservations=reservations)


def _normalize_container(container: ContainerSpec) -> ContainerSpec:
    # Stable sort by name only, because the last duplicate of a variable wins.
    variables = sorted(container.env, key=lambda variable: variable.partition("=")[0])
    return replace(
        container,
        stop_grace_period=container.grace,
        dns_config=_none_if_empty(container.dns_config),
        env=tuple(variables),
        groups=_sort_unique(container.groups),
        mounts=_sort_unique(tuple(map(_normalize_mount, container.mounts))),
        secrets=_sort_unique(container.secrets),
        configs=_sort_unique(container.configs),
        capability_add=_sort_unique(container.capability_add),
        capability_drop=_sort_unique(container.capability_drop),
        ulimits=_sort_unique(container.ulimits),
    )


def _normalize_mount(mount: Mount) -> Mount:
    bind, volume = mount.bind_options, mount.volume_options
    # rprivate is Docker's default, which some clients set explicitly.
    if bind is not None and bind.propagation == "rprivate":
        bind = replace(bind, propagation="")
    if volume is not None:
        volume = replace(volume, driver_config=_none_if_empty(volume.driver_config))
    return replace(
        mount,
        consistency="" if mount.consistency == "default" else mount.consistency,
        bind_options=_none_if_empty(bind),
        volume_options=_none_if_empty(volume),
        image_options=_none_if_empty(mount.image_options),
        tmpfs_options=_none_if_empty(mount.tmpfs_options),
    )


def _none_if_empty[ValueT: Value](value: ValueT | None) -> ValueT | None:
    """Return None for a struct that has only default values."""
    if value is None or value == type(value)():
        return None
    return value


def _sort_unique[ItemT](items: tuple[ItemT, ...]) -> tuple[ItemT, ...]:
    """Sort and deduplicate by repr, because the items may not be orderable."""
    if len(items) < 2:
        return items
    return tuple({repr(item): item for item in sorted(items, key=repr)}.values())
