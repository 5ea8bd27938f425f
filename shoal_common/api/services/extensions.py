"""Shoal's extensions to Docker's service spec. Durations are in nanoseconds."""

from collections.abc import Iterable, Mapping
from functools import cache

from shoal_common.api.ingress.web import Web
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.hooks import Hook
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.services.service_options import Effect, Option, iter_effects
from shoal_common.api.specs import Labels
from shoal_common.api.values import Value


# -- Option types --------------------------------------------------------------------------------------------
class Readiness(Value, frozen=True, kw_only=True):
    """Periodic probe that controls whether a task receives traffic. Unlike a health check, it never stops the
    task.
    """

    test: tuple[str, ...] = ()
    """Probe to run: `CMD` and arguments or `CMD-SHELL` and a command line, as in a health check. `HTTP` with
    `8080/healthz` or `TCP` with `5432` probes a port of the task.
    """
    interval: int = 0
    timeout: int = 0
    retries: int = 0
    """Consecutive failures before the task stops receiving traffic. One success makes it ready again."""
    host: str = ""
    """Host header for HTTP probes, for applications that validate it. Defaults to `localhost` and the port.
    """


class Dependency(Value, frozen=True, kw_only=True):
    """Condition that another service must meet before this service's tasks start."""

    service: str = ""
    """Service name. The service need not exist yet."""
    condition: str = ""
    """`service_started` (default), `service_healthy` or `service_completed_successfully`."""


class Device(Value, frozen=True, kw_only=True):
    """Device mapping, as in Docker's `HostConfig.Devices`."""

    path_on_host: str = ""
    path_in_container: str = ""
    cgroup_permissions: str = ""


class DeviceRequest(Value, frozen=True, kw_only=True):
    """Device request for `--gpus`, as in Docker's `HostConfig.DeviceRequests`."""

    driver: str = ""
    count: int = 0
    """-1 requests all devices."""
    device_ids: tuple[str, ...] = ()
    capabilities: tuple[tuple[str, ...], ...] = ()
    options: Labels = {}


# -- Service extensions --------------------------------------------------------------------------------------
class Extensions(Value, frozen=True, kw_only=True):
    """Service options that Docker's spec does not have.

    They are stored outside the spec because Docker clients drop unknown fields when they post a spec back.
    """

    drain_timeout: int | None = None
    """Time allowed for a stopping task's connections to drain. Defaults to 5 s."""
    restart_backoff: int | None = None
    """Maximum restart delay for a crash-looping task. Defaults to 5 min, and 0 disables backoff."""
    readiness: Readiness | None = None
    depends_on: tuple[Dependency, ...] = ()
    devices: tuple[Device, ...] = ()
    device_requests: tuple[DeviceRequest, ...] = ()
    run: RunOptions | None = None
    rebalance: int = 0
    """Maximum number of tasks that move to a new node concurrently. 0 disables rebalancing."""
    on_disconnect: str = ""
    """What happens to a task when its node loses contact with the managers: `keep` (default) or `stop`."""
    endpoint_affinity: str = ""
    """Session affinity: `none` (default), or `client-ip` to route each client address to the same task."""
    endpoint_prefer_local: bool = False
    """Route connections to ready tasks on the node where they originate or enter the cluster, if there are
    any.
    """
    publish_on: Mapping[str, str] = {}
    """Host IPv4 address to publish each port on, keyed by port (`8080/tcp`). Admission copies it into the
    spec's ports.
    """
    network_ip: Mapping[str, str] = {}
    """Static IPv4 VIP of the service, keyed by network name or ID."""
    egress: tuple[str, ...] | None = None
    """The outside hosts that tasks may reach, or None for all. See `shoal_common.api.services.egress`."""
    image_from: str = ""
    """Image source: `registry` (default), `nodes` or `found`. See `shoal_common.api.images.images`."""
    update_canary: str = ""
    """Number or percentage of canaries in an update, such as `2` or `25%`. Empty or 0 disables canaries."""
    update_promote_after: int = 0
    """Time the canaries must stay ready before automatic promotion. 0 requires `service promote`."""
    update_progress_deadline: int = 0
    """Time that a rollout may go without progress. 0 selects the default."""
    update_reserve: bool = False
    """Keep the last old task of an update in reserve, instead of stopping it like the others."""
    update_no_reserve: bool = False
    """The negation of `update_reserve`, which it overrides."""
    update_max_error_rate: str = ""
    """Increase in 5xx responses on the new tasks that fails an update, such as `5%`. Disabled by default."""
    web_error_threshold: str = ""
    """Share of 5xx responses that is reported as a problem, or `off`. It is not part of `web`, so that it can
    be set for routes from Traefik labels.
    """
    web_visit: str = ""
    """`off` if Shoal must not request the service's routes to check a deployment."""
    web_http2: bool = False
    """Offer HTTP/2 for the service's hostnames, even if HAProxy then hides that a response was cut off."""
    web_open_port: bool = False
    """Accept published ports that bypass the routes' access rules, including those from Traefik labels."""
    schedule: Schedule | None = None
    """Schedule on which a job runs."""
    files_in_place: tuple[str, ...] = ()
    """How to notify a running task when its secrets or configs are hot reloaded: `NONE`, `SIGNAL` and a name
    such as `SIGHUP`, or a command in health check syntax. If empty, the tasks are replaced instead.
    """
    secret_env: Mapping[str, str] = {}
    """The secret for each variable. See `shoal_common.api.services.secret_variables`."""
    autoscale: Autoscale | None = None
    web: Web | None = None
    """HTTP ingress configuration."""
    volume_move_cmd: tuple[str, ...] = ()
    """Command run in a task before it stops for a volume move, such as a database checkpoint. Uses health
    check syntax.
    """
    backup_schedule: str = ""
    """Volume backup schedule, as a `Schedule` expression."""
    backup_keep: str = ""
    """Backup retention policy. Parsed by `volume_backups.parse_retention`."""
    backup_cmd: tuple[str, ...] = ()
    """Command run in a task, such as a database dump, whose output becomes the backup of the first volume.
    Uses health check syntax.
    """
    restore_cmd: tuple[str, ...] = ()
    """Command that reads the output of `backup_cmd`, run in a new task with an empty volume."""
    pre_start: tuple[Hook, ...] = ()
    """Hooks run sequentially, once per version, before its first task starts."""
    post_start: tuple[Hook, ...] = ()
    """Hooks run in each task after it starts and before it receives traffic."""
    pre_stop: tuple[Hook, ...] = ()
    """Hooks run in each task before the stop signal."""
    companion_of: str = ""
    """Main service that this service is a sidecar of. See `shoal_common.api.services.sidecars`."""
    sticky_paths: tuple[str, ...] = ()
    """Host files and directories that the tasks are pinned to.

    See `shoal_common.api.storage.sticky_paths`.
    """
    auto_update: str = ""
    """Automatic image update policy. See `shoal_common.api.images.image_updates`."""
    keep_logs: str = ""
    """Retention limits for the logs of removed tasks, which can only lower the cluster-wide limits. See
    `shoal_common.api.services.log_retention`.
    """
    stateful: bool = False
    """Give each replica a stable identity and its own volumes. See `shoal_common.api.services.stateful`."""
    ordered_start: bool = False
    """Start a stateful replica for the first time only after the previous replica is ready."""
    max_unavailable: int = 0
    """Disruption budget. 0 means unset; use `stateful.get_max_unavailable` for the effective value."""
    primary: Readiness | None = None
    """Probe that only the service's primary passes."""
    publish_primary: tuple[str, ...] = ()
    """Published ports that reach only the primary, as `5432` or `53/udp`. See `stateful.get_primary_ports`.
    """


def options_by_field(options: Iterable[Option]) -> Mapping[str, Option]:
    """Return the options keyed by their `Extensions` attribute name."""
    # Options refer to fields by their JSON names.
    fields = dict(zip(Extensions.__struct_encode_fields__, Extensions.__struct_fields__, strict=True))
    return {fields[option.api_field]: option for option in options}


@cache
def list_fields(effect: Effect) -> tuple[str, ...]:
    """Return the `Extensions` attributes that hold an option with this effect."""
    names = {path.partition(".")[0] for _, path, own in iter_effects() if own is effect}
    fields = zip(Extensions.__struct_encode_fields__, Extensions.__struct_fields__, strict=True)
    return tuple(field for name, field in fields if name in names)


def needs_new_tasks(before: Extensions, after: Extensions) -> bool:
    """Return True if the options produce different containers."""
    return any(getattr(before, field) != getattr(after, field) for field in list_fields(Effect.NEW_TASKS))


def has_edited_hooks(before: Extensions, after: Extensions) -> bool:
    """Return True if hooks were added or changed, and so must run."""
    fields = list_fields(Effect.RERUN_HOOKS)
    return any(getattr(after, field) and getattr(before, field) != getattr(after, field) for field in fields)
