"""The changelog's steps for the upgrade from 2.0.0, and the objects of a cluster that each one affects. Pure.

The daemons still run 2.0.0 when `cluster upgrade` asks, so each step is derived from their answers, with the
rules that the client shares with the managers. Where the outcome depends on what only a manager or a node
knows, a finding lists the candidates, and states the condition.
"""

import enum
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, NamedTuple

import msgspec

from shoal_common.api.access.teams import is_group
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL, TRAEFIK_LABELS, ClusterSpec
from shoal_common.api.ingress.bypasses import Bypass, find_bypasses
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.replicas import NO_RESTART_LABEL
from shoal_common.api.services.stateful_mounts import has_varying_source
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    LogDriver,
    Mode,
    Mount,
    PortConfig,
    ServiceSpec,
    replica_count,
    service_mode,
)
from shoal_common.api.storage.databases import (
    Evidence,
    Protection,
    has_one_replica,
    is_exempt,
    list_data_mounts,
    list_server_mounts,
    recognize_database,
)
from shoal_common.api.storage.scratch_mounts import is_scratch
from shoal_common.api.storage.snapshot_settings import defeats_autolock, snapshot_settings_from_labels
from shoal_common.api.storage.volume_options import get_host_path, is_local_volume
from shoal_common.api.storage.volume_replicas import SYNC_INTERVAL_LABEL
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.text.suggestion import Suggestion

type Json = Mapping[str, Any]

# The reasons that 2.0.0 gives for what a cluster backup omits.
_REMOTE = "stored by a volume driver or on a server"
_FURTHER_COPIES = ("separate volume on each node", "separate copies on several nodes")


class OldService(NamedTuple):
    id: str
    spec: ServiceSpec
    options: Extensions
    ports: Sequence[PortConfig]
    routes: Mapping[str, int]
    """The target port by address, also for routes from Traefik labels."""
    is_held: bool
    is_running: bool

    @property
    def name(self) -> str:
        return self.spec.name

    @property
    def stack(self) -> str:
        return self.spec.labels.get(STACK_LABEL, "")

    @property
    def container(self) -> ContainerSpec:
        return self.spec.task_template.container

    @property
    def is_replicated(self) -> bool:
        return service_mode(self.spec) is Mode.REPLICATED

    @property
    def never_restarts(self) -> bool:
        """True for a running server with the restart condition `none`."""
        policy = self.spec.task_template.restart_policy
        is_server = self.is_running and service_mode(self.spec) in (Mode.REPLICATED, Mode.GLOBAL)
        return is_server and policy is not None and policy.condition == "none"


class OldCluster(NamedTuple):
    services: Sequence[OldService] = ()
    spec: ClusterSpec = ClusterSpec()
    volumes: Sequence[Json] = ()
    teams: Sequence[Json] = ()
    backups: Json = {}
    projects: Set[str] = frozenset()
    """The stacks that are Compose projects. It need only have those with a service that `never_restarts`."""


def parse_service(service: Json) -> OldService:
    """Parse an item of `GET /services?status=true`."""
    spec, options = msgspec.convert(service["Spec"], ServiceSpec), service.get("Shoal") or {}
    # The allocated ports have the numbers that the cluster chose.
    allocated = msgspec.convert((service.get("Endpoint") or {}).get("Ports") or [], list[PortConfig])
    targets = options.get("HostNames") or {}
    return OldService(
        id=service["ID"],
        spec=spec,
        options=msgspec.convert(options, Extensions),
        ports=allocated or (spec.endpoint_spec.ports if spec.endpoint_spec else ()),
        routes={address: port for address, port in targets.items() if isinstance(port, int)},
        is_held=bool(((service.get("UpdateStatus") or {}).get("Details") or {}).get("Held")),
        is_running=bool((service.get("ServiceStatus") or {}).get("RunningTasks")),
    )


class Finding(NamedTuple):
    """What to do, and the objects that need it."""

    action: str
    objects: Sequence[str]
    closed_services: Sequence[str] = ()
    """The IDs of the services whose ports the upgrade closes, unless they get `web_open_port`."""


# -- before the upgrade --------------------------------------------------------------------------------------
def _find_held_releases(cluster: OldCluster) -> Iterator[Finding]:
    yield Finding(
        "If one of these releases has been held since 1.5, its reserve will stop. Fix it, or roll it back:",
        [item.name for item in cluster.services if item.is_held and not item.options.update_reserve],
    )


def _find_temporary_volumes(cluster: OldCluster) -> Iterator[Finding]:
    if cluster.spec.labels.get(STICKY_VOLUMES_LABEL) == "true":
        return
    pinned = {volume["Name"] for volume in cluster.volumes if volume.get("Home") and not volume.get("Copy")}
    yield Finding(
        "These volumes will count as temporary, so their replicas can start on another node without them. If "
        f"one holds data, label it {STICKY_LABEL}=true:",
        [
            _describe_mount(service, mount)
            for service in cluster.services
            if service.is_replicated
            and not (is_exempt(service.spec) or service.options.stateful or service.options.backup_cmd)
            for mount in list_data_mounts(service.container)
            if is_local_volume(mount) and (mount.source in pinned or has_varying_source(mount))
            if is_scratch(mount, service.container) and mount not in list_server_mounts(service.container)
            if mount.labels.keys().isdisjoint((STICKY_LABEL, SYNC_INTERVAL_LABEL))
        ],
    )


def _find_servers_without_restart(cluster: OldCluster) -> Iterator[Finding]:
    yield Finding(
        "These services have the restart condition none, and will stay down after a reboot. To bring one "
        "back, remove that setting or use on-failure:",
        [
            service.name
            for service in cluster.services
            if service.never_restarts
            and (service.stack not in cluster.projects or NO_RESTART_LABEL in service.spec.labels)
        ],
    )


def _find_contested_directories(cluster: OldCluster) -> Iterator[Finding]:
    guessed, shared, moved = [], [], list[str]()
    for service in (service for service in cluster.services if service.is_replicated):
        database = recognize_database(service.container)
        for directory in database.list_directories(Protection.EXCLUSIVE_DIRECTORY):
            mount = directory.mount
            is_separate = has_varying_source(mount) or (service.options.stateful and is_local_volume(mount))
            if (
                has_one_replica(service.spec)
                or is_separate
                or directory.opts_out
                or not directory.is_exclusive
            ):
                continue
            if database.evidence < Evidence.PROGRAM:
                guessed.append(_describe_mount(service, mount))
            elif not is_local_volume(mount):
                shared.append(_describe_mount(service, mount))
        if database.has_anonymous_data and not is_exempt(service.spec):
            moved += (
                _describe_mount(service, mount)
                for mount in list_data_mounts(service.container)
                if not (is_local_volume(mount) or database.is_auxiliary(mount.target))
            )
    yield Finding(
        "These services will count as database servers, so a new task waits if another replica has the same "
        f"directory. If one is no server, mount the directory read-only, or label the volume "
        f"{STICKY_LABEL}=false:",
        guessed,
    )
    yield Finding(
        "The replicas of these databases use one path. Unless their nodes find it on a local filesystem, "
        "such as ext4, a new task waits. In that case, add {{.Task.Slot}} to the path:",
        shared,
    )
    yield Finding(
        "These databases will stay on their nodes, because Shoal expects their data in the image's VOLUME. "
        "If a configuration file moves it to shared storage, name the directory with --datadir, PGDATA or "
        "the like:",
        moved,
    )


def _find_unencrypted_snapshots(cluster: OldCluster) -> Iterator[Finding]:
    if defeats_autolock(cluster.spec) and (settings := snapshot_settings_from_labels(cluster.spec.labels)):
        yield Finding(
            "The scheduled snapshots expose what autolock protects. Encrypt them with "
            f"`{Suggestion('swarm update --snapshot-key KEY')}`:",
            [settings.directory],
        )


def _find_replaced_traefik(cluster: OldCluster) -> Iterator[Finding]:
    """Only managers recognize Traefik, so every image that has the word in its name is a candidate."""
    if cluster.spec.labels.get(TRAEFIK_LABELS) != "true":
        return
    proxies = [service for service in cluster.services if "traefik" in service.container.short_image]
    yield Finding(
        "If one of these stopped services is the Traefik that Shoal replaced, its entry points' middlewares, "
        "exposedByDefault and constraints will apply again. Check that you still want them:",
        [service.name for service in proxies if service.is_replicated and not replica_count(service.spec)],
    )
    yield Finding(
        "No service has Traefik's image. If its entry points or constraints protected these sites, check "
        "that they may be public:",
        [
            _describe_site(service)
            for service in (() if proxies else cluster.services)
            if service.routes and service.options.web is None
        ],
    )


def _find_bypassing_ports(cluster: OldCluster) -> Iterator[Finding]:
    closed, reported, closed_services = [], [], dict[str, None]()
    for service in cluster.services:
        native = service.options.web
        for bypass in find_bypasses(native or _guess_traefik_routes(service), service.ports):
            if native and not bypass.is_whole:
                reported.append(_describe_bypass(service, bypass))
                continue
            condition = "" if native else ", if its Traefik middlewares protect the whole hostname"
            closed.append(_describe_bypass(service, bypass) + condition)
            closed_services[service.id] = None
    yield Finding(
        "These ports bypass a hostname's access rules. The upgrade closes them to other hosts and to "
        "containers, unless their services get web_open_port:",
        closed,
        tuple(closed_services),
    )
    yield Finding(
        "These ports bypass the access rules of some paths. They stay open, and are reported as a problem "
        "until you unpublish them or set web_open_port:",
        reported,
    )


def _guess_traefik_routes(service: OldService) -> Web | None:
    """Only managers can interpret Traefik's middlewares, so assume that they protect the routes."""
    names = map(str.lower, service.spec.labels)
    if not any(name.startswith("traefik.") and name.endswith(".middlewares") for name in names):
        return None
    routes = (WebRoute(host=address, port=port) for address, port in service.routes.items())
    return Web(routes=tuple(routes), auth="traefik")


# -- after the upgrade ---------------------------------------------------------------------------------------
def _find_default_log_driver(cluster: OldCluster) -> Iterator[Finding]:
    if (driver := cluster.spec.task_defaults.log_driver) and driver != LogDriver():
        yield Finding(
            "The swarm's default log driver will apply to new tasks. To remove it, run "
            f"`{Suggestion('swarm update --log-driver', '')}`:",
            [driver.name or "options for the engine's driver"],
        )


def _find_unmounted_databases(cluster: OldCluster) -> Iterator[Finding]:
    def lacks_mount(service: OldService) -> bool:
        database = recognize_database(service.container)
        targets = (mount.target for mount in service.container.mounts if not mount.read_only)
        return database.has_anonymous_data and all(map(database.is_auxiliary, targets))

    yield Finding(
        "These databases mount no data directory. If an image declares no VOLUME either, which "
        f"`{Suggestion('status')}` then reports, export the data before the task is replaced:",
        [
            service.name
            for service in cluster.services
            if service.is_replicated and not is_exempt(service.spec) and lacks_mount(service)
        ],
    )


def _find_backup_changes(cluster: OldCluster) -> Iterator[Finding]:
    omitted = (cluster.backups.get("NotCovered") or {}) if cluster.backups.get("Enabled") else {}
    yield Finding(
        "Cluster backups can't read these remote volumes, and are incomplete until you run "
        f"`{Suggestion('volume backup --schedule off NAME')}` for each:",
        [name for name, reason in omitted.items() if reason == _REMOTE],
    )
    yield Finding(
        "Cluster backups will also have every copy of these volumes. Check the repository's free space:",
        [name for name, reason in omitted.items() if reason in _FURTHER_COPIES],
    )


def _find_http2_sites(cluster: OldCluster) -> Iterator[Finding]:
    yield Finding(
        "On nodes with HAProxy 2, as on Debian 12, these sites will use HTTP/1.1. If a browser needs more "
        "than six event streams from one, set web_http2:",
        [_describe_site(service) for service in cluster.services if service.routes],
    )


def _find_visited_sites(cluster: OldCluster) -> Iterator[Finding]:
    yield Finding(
        "Each deployment will request these routes, unless they have access rules. If an anonymous GET has a "
        'side effect, first set web_visit to "off":',
        [_describe_site(service) for service in cluster.services if service.routes and service.stack],
    )


def _find_teams(cluster: OldCluster) -> Iterator[Finding]:
    yield Finding(
        "If one of these teams uses an image that is in no registry, and that none of its services has, "
        "deploy it once in one of the team's stacks. Zero replicas are enough:",
        [team["Name"] for team in cluster.teams if team.get("Stacks")],
    )


def _find_sso_groups(cluster: OldCluster) -> Iterator[Finding]:
    yield Finding(
        "The members of these groups must sign in every 12 hours, also to use a token or certificate:",
        [
            f"{team['Name']}: {member}"
            for team in cluster.teams
            for member in team.get("Members") or ()
            if is_group(member)
        ],
    )


def _describe_mount(service: OldService, mount: Mount) -> str:
    return f"{service.name}: {get_host_path(mount) or mount.source} at {mount.target}"


def _describe_site(service: OldService) -> str:
    return f"{service.name}: {', '.join(service.routes)}"


def _describe_bypass(service: OldService, bypass: Bypass) -> str:
    return f"{service.name}: {bypass.label} ({bypass.address})"


# -- the steps -----------------------------------------------------------------------------------------------
class Phase(enum.StrEnum):
    BEFORE = "Before the upgrade"
    DURING = "Upgrade"
    AFTER = "After the upgrade"


class Underived(enum.Enum):
    COMMAND = enum.auto()
    """Whoever runs `cluster upgrade` takes this step, or the command checks it."""
    MANUAL = enum.auto()
    """No answer of the daemons tells whether it applies."""


class UpgradeStep(NamedTuple):
    phase: Phase
    title: str
    find: Callable[[OldCluster], Iterable[Finding]] | Underived


STEPS = (
    UpgradeStep(Phase.BEFORE, "Bring all nodes to 2.0", Underived.COMMAND),
    UpgradeStep(Phase.BEFORE, "Install the new client", Underived.COMMAND),
    UpgradeStep(Phase.BEFORE, "Check that each node can get Python 3.15", Underived.COMMAND),
    UpgradeStep(Phase.BEFORE, "End releases that are held since 1.5", _find_held_releases),
    UpgradeStep(Phase.BEFORE, "Label data in temporary directories", _find_temporary_volumes),
    UpgradeStep(Phase.BEFORE, "Let servers return after a reboot", _find_servers_without_restart),
    UpgradeStep(Phase.BEFORE, "Check the directories of databases", _find_contested_directories),
    UpgradeStep(Phase.BEFORE, "Encrypt scheduled snapshots", _find_unencrypted_snapshots),
    UpgradeStep(Phase.BEFORE, "Check a replaced Traefik", _find_replaced_traefik),
    UpgradeStep(Phase.BEFORE, "Check ports that bypass access rules", _find_bypassing_ports),
    UpgradeStep(Phase.BEFORE, "Update your scripts", Underived.MANUAL),
    UpgradeStep(Phase.DURING, "Upgrade the nodes", Underived.COMMAND),
    UpgradeStep(Phase.AFTER, "Upgrade all other clients", Underived.MANUAL),
    UpgradeStep(Phase.AFTER, "Check the default log driver", _find_default_log_driver),
    UpgradeStep(Phase.AFTER, "Export databases that have no volume", _find_unmounted_databases),
    UpgradeStep(Phase.AFTER, "Check cluster backups", _find_backup_changes),
    UpgradeStep(Phase.AFTER, "Keep HTTP/2 where a site needs it", _find_http2_sites),
    UpgradeStep(Phase.AFTER, "Turn off visits that have side effects", _find_visited_sites),
    UpgradeStep(Phase.AFTER, "Give teams their local images", _find_teams),
    UpgradeStep(Phase.AFTER, "Tell the members of SSO groups", _find_sso_groups),
    UpgradeStep(Phase.AFTER, "Delete snapshots on former managers", Underived.MANUAL),
    UpgradeStep(Phase.AFTER, "Forget shares that you replace", Underived.MANUAL),
)
"""In the changelog's order, which gives them their numbers."""


def find_upgrade_steps(cluster: OldCluster) -> dict[UpgradeStep, list[Finding]]:
    """Return the steps that are known to apply to the cluster, or that have candidates, in order."""
    found = {
        step: [finding for finding in step.find(cluster) if finding.objects]
        for step in STEPS
        if not isinstance(step.find, Underived)
    }
    return {step: findings for step, findings in found.items() if findings}


def format_upgrade_steps(found: Mapping[UpgradeStep, Sequence[Finding]]) -> Iterator[tuple[int, str]]:
    """Yield each line with its indentation."""
    numbers, phase = {step: number for number, step in enumerate(STEPS, 1)}, None
    for step, findings in found.items():
        if step.phase is not phase:
            phase = step.phase
            yield 0, f"{phase}:"
        yield 2, f"Step {numbers[step]}: {step.title}"
        for finding in findings:
            yield 4, finding.action
            yield from ((6, line) for line in finding.objects)
    manual = [f"{numbers[step]} ({step.title})" for step in STEPS if step.find is Underived.MANUAL]
    yield 0, f"Shoal can't tell whether these steps in CHANGELOG.md apply: {', '.join(manual)}."
