"""Stack ownership, user permissions and per-user snapshot filtering. Pure.

An object's stack is given by the label that the Docker CLI sets. Without the label, it is inferred from the
name: `shop_web` belongs to `shop`, or to `shop_web` if a team owns that stack. A volume must
belong to the user both by its name and by every stack that is recorded for it. A secret that a cluster
setting uses is in no stack, whatever its name and labels.

API handlers receive the result of `filter_snapshot`, so requests cannot read hidden objects. The leader
authorizes writes (`manager.access.teams.admission`).
"""

import re
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase
from functools import cache, lru_cache, partial
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from manager.data.claims import get_owner
from manager.data.volume_stacks import get_volume_stacks
from manager.queries.services.sites import get_allocated_routes
from manager.secrets.secret_consumers import list_cluster_secrets
from manager.store.indexes import IndexDraft
from manager.store.snapshot import EMPTY_SNAPSHOT, AuditRecord, Snapshot
from manager.store.tables import Map
from shoal_common.api.access.root_ca import RootCA
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL, ClusterSpec
from shoal_common.api.ids import Id
from shoal_common.api.images.image_updates import AUTO_UPDATE_AT
from shoal_common.api.ingress.certificates import ACME_EMAIL_LABEL, ACME_SERVER_LABEL
from shoal_common.api.ingress.web import CONSOLE_LABEL
from shoal_common.api.labels import SHARED_NETWORK_LABEL
from shoal_common.api.objects import (
    Certificate,
    Cluster,
    Config,
    Network,
    Node,
    NodeStatus,
    Secret,
    Service,
    Stack,
    Task,
)
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import STACK_LABEL, Labels, NodeSpec
from shoal_common.api.stacks.deployments import Deployment
from shoal_common.api.stacks.volume_stacks import get_implied_stack
from shoal_common.api.states import Kind
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.sticky_paths import is_host_path
from shoal_common.api.storage.volume_copies import get_volume_name

StackObject = Service | Secret | Config | Network | Stack
_VISIBLE_SETTINGS = frozenset(
    (ACME_EMAIL_LABEL, ACME_SERVER_LABEL, CONSOLE_LABEL, AUTO_UPDATE_AT, STICKY_VOLUMES_LABEL)
)
"""Settings exposed to members because they affect services. Hiding them would cause false problem reports."""
_SERVICE_MENTION = re.compile(r"\bservice '?([\w.-]+)'?")


class Scope(NamedTuple):
    """A user's permissions, derived from their team roles."""

    user: str
    view_teams: tuple[Team, ...] = ()
    """Teams whose stacks the user can view."""
    deploy_teams: tuple[Team, ...] = ()
    """Teams whose stacks the user can also modify."""
    lead_teams: tuple[Team, ...] = ()
    """Teams whose membership the user can also manage."""
    is_admin: bool = False
    competing_patterns: frozenset[str] = frozenset()
    """Stack patterns that may take precedence over the user's own. See `find_competing_patterns`."""

    @property
    def permissions_key(self) -> tuple[bool, *tuple[frozenset[str], ...]]:
        """Comparison key for the user's effective permissions. Ignores other members and quotas."""
        leads = frozenset(team.name for team in self.lead_teams)
        return (
            self.is_admin,
            _collect_patterns(self.view_teams),
            _collect_patterns(self.deploy_teams),
            leads,
            self.competing_patterns,
            _collect_grants(self.view_teams),
            _collect_grants(self.deploy_teams),
        )

    @property
    def writable_patterns(self) -> tuple[str, ...]:
        """Patterns of the stacks that the user can modify."""
        return tuple(chain(*(team.stacks for team in self.deploy_teams)))

    def can_view(self, stack: str) -> bool:
        return any(is_stack_owner(team, self.competing_patterns, stack) for team in self.view_teams)

    def can_modify(self, stack: str) -> bool:
        return any(is_stack_owner(team, self.competing_patterns, stack) for team in self.deploy_teams)

    def can_use(self, grant_id: str) -> bool:
        """Return True if a grant lets the user's services have this secret, config or log destination."""
        return grant_id in _collect_grants(self.deploy_teams)

    def can_read(self, grant_id: str) -> bool:
        return grant_id in _collect_grants(self.view_teams)


def _collect_grants(teams: Iterable[Team]) -> frozenset[str]:
    return frozenset(grant.id for team in teams for grant in team.grants)


def _collect_patterns(teams: Iterable[Team]) -> frozenset[str]:
    return frozenset(chain(*(team.stacks for team in teams)))


def get_teams(cluster: Cluster | None) -> Teams:
    """Return the cluster's teams, or an empty `Teams` if it has none."""
    if cluster is None or cluster.teams is None:
        return Teams()
    return cluster.teams


def get_user_scope(cluster: Cluster | None, user: str) -> Scope | None:
    """Return a user's permissions, or None if the user is in no team."""
    teams = get_teams(cluster)
    roles = teams.get_roles(user)
    if not roles:
        return None
    view_teams = tuple(team for team in teams.teams if team.name in roles)
    return Scope(
        user,
        view_teams=view_teams,
        deploy_teams=tuple(team for team in view_teams if roles[team.name] is not TeamRole.VIEW),
        lead_teams=tuple(team for team in view_teams if roles[team.name] is TeamRole.LEAD),
        is_admin=TeamRole.ADMIN in roles.values(),
        competing_patterns=find_competing_patterns(view_teams, get_stack_patterns(cluster)),
    )


def get_team_scope(cluster: Cluster | None, team: Team) -> Scope:
    """Return the permissions of a user who has only the `deploy` role in this team."""
    return Scope(
        "",
        view_teams=(team,),
        deploy_teams=(team,),
        competing_patterns=find_competing_patterns([team], get_stack_patterns(cluster)),
    )


def find_competing_patterns(teams: Iterable[Team], patterns: Iterable[str]) -> frozenset[str]:
    """Return the patterns that may take precedence over the teams' wildcard patterns.

    Other patterns cannot affect which stacks the teams own, so changes to them can be ignored.
    """
    prefixes = tuple({get_literal_prefix(pattern) for pattern in _collect_patterns(teams) if "*" in pattern})
    competing = set()
    for pattern in patterns:
        is_wider = "*" in pattern and any(
            prefix.startswith(get_literal_prefix(pattern)) for prefix in prefixes
        )
        if is_wider or pattern.startswith(prefixes):
            competing.add(pattern)
    return frozenset(competing)


def is_stack_owner(team: Team, competing_patterns: Iterable[str], stack: str) -> bool:
    """Return True if a team pattern matches the stack and no competing pattern is more specific.

    For example, a team with the pattern `shop-pay` wins over a team with `shop-*`.
    """
    # On a tie, both teams own the stack.
    best_score = max((_score_match(pattern, stack) for pattern in team.stacks), default=0)
    return best_score > 0 and all(
        _score_match(pattern, stack) <= best_score for pattern in competing_patterns
    )


def _score_match(pattern: str, stack: str) -> int:
    """Return the specificity of a pattern for a stack, or 0 if it does not match.

    The score is the number of literal characters, plus one for an exact match.
    """
    if not fnmatchcase(stack, pattern):
        return 0
    return len(pattern.replace("*", "")) + ("*" not in pattern)


# -- stack resolution ----------------------------------------------------------------------------------------
def resolve_stack(cluster: Cluster | None, name: str, labels: Labels) -> str:
    """Return an object's stack from its label, falling back to its name."""
    return labels.get(STACK_LABEL) or infer_stack(cluster, name)


def infer_stack(cluster: Cluster | None, name: str) -> str:
    """Infer the stack from a name: the part before the first `_`, or a longer team-owned prefix.

    This prevents the owner of `shop` from accessing volumes of another team's `shop_eu` stack.
    """
    return match_stack_name(get_stack_patterns(cluster), name)


def get_stack_patterns(cluster: Cluster | None) -> tuple[str, ...]:
    """Return the stack patterns of all teams in the cluster."""
    return list_stack_patterns(get_teams(cluster))


def list_stack_patterns(teams: Teams) -> tuple[str, ...]:
    """Return the teams' stack patterns, in order."""
    return tuple(chain(*(team.stacks for team in teams.teams)))


@lru_cache(maxsize=10_000)
def match_stack_name(patterns: tuple[str, ...], name: str) -> str:
    """Infer a name's stack from the most specific pattern. Wildcards match the shortest prefix."""
    segments = name.split("_")
    candidates = ["_".join(segments[:count]) for count in range(1, len(segments) + 1)]
    matches = [(len(stack), True, 0, stack) for stack in candidates if stack in patterns]
    for pattern in patterns:
        prefix = get_literal_prefix(pattern)
        if "*" not in pattern or not name.startswith(prefix):
            continue
        for stack in candidates:
            if fnmatchcase(stack, pattern):
                matches.append((len(prefix), False, -len(stack), stack))
    return max(matches)[-1] if matches else segments[0]


def get_literal_prefix(pattern: str) -> str:
    """Return the part of a pattern before the first wildcard."""
    return pattern.partition("*")[0]


def get_object_stack(cluster: Cluster | None, item: StackObject) -> str:
    """Return the stack that decides who owns an object, or an empty string, which no team can own."""
    if isinstance(item, Stack):
        return item.id
    if isinstance(item, Secret) and item.spec.name in list_cluster_secrets(cluster):
        return ""
    return resolve_stack(cluster, item.spec.name, item.spec.labels)


def can_view_file(cluster: Cluster | None, scope: Scope, file: Secret | Config) -> bool:
    """Return True if a secret or config is in the user's stacks, or granted. A setting's is neither."""
    stack = get_object_stack(cluster, file)
    return bool(stack) and (scope.can_view(stack) or scope.can_read(file.id))


def can_mount_file(cluster: Cluster | None, scope: Scope, file: Secret | Config) -> bool:
    stack = get_object_stack(cluster, file)
    return bool(stack) and (scope.can_modify(stack) or scope.can_use(file.id))


def get_secret_record_stack(cluster: Cluster | None, name: str, stack: str) -> str:
    """Return the stack whose team may read an audit entry or event about a secret in `stack`, or "".

    A setting's secret is created before the setting refers to it, and removed afterward. A secret such as
    `notify-slack.com`, whose stack is only its own name, is therefore never attributed to a team.
    """
    return "" if name == stack or name in list_cluster_secrets(cluster) else stack


def get_task_stack(snapshot: Snapshot, task: Task) -> str:
    """Return the stack of a task's service, even if that service has been removed."""
    if (service := snapshot.services.get(task.service_id)) is not None:
        return get_object_stack(snapshot.cluster, service)
    template = snapshot.template_of(task)
    return resolve_stack(snapshot.cluster, template.service_name, template.service_labels)


def match_object_stack(patterns: tuple[str, ...], item: Service | Config | Network | Stack) -> str:
    """Like `get_object_stack`, but with precomputed patterns for bulk lookups."""
    if isinstance(item, Stack):
        return item.id
    return item.spec.labels.get(STACK_LABEL) or match_stack_name(patterns, item.spec.name)


def is_shared_network(network: Network) -> bool:
    """Return True if an administrator has shared the network with all teams."""
    return network.spec.labels.get(SHARED_NETWORK_LABEL) == "true" and not network.spec.ingress


def list_volume_owners(snapshot: Snapshot, name: str) -> tuple[str, ...]:
    """Return the stacks that a user needs access to for a volume. The first is inferred from its name."""
    name = get_volume_name(name)
    recorded = get_volume_stacks(snapshot, name) or filter(None, [get_implied_stack(name)])
    return infer_stack(snapshot.cluster, name), *recorded


# -- snapshot filtering --------------------------------------------------------------------------------------
def can_view_volume(snapshot: Snapshot, scope: Scope, name: str) -> bool:
    """Return True if the volume is in a stack that the user can view. Host directories are in none."""
    name = get_volume_name(name)
    if is_host_path(name) or not all(map(scope.can_view, list_volume_owners(snapshot, name))):
        return False
    return not any(name in node.description.host_volumes for node in snapshot.nodes.values())


def can_view_backup(
    snapshot: Snapshot, scope: Scope, name: str, stacks: Collection[str] | None, at: int
) -> bool:
    """Return True if the user can view a volume's backup, which was made at `at` and records `stacks`."""
    if not can_view_volume(snapshot, scope, name):
        return False
    if stacks is not None:
        return all(map(scope.can_view, stacks))
    # An older backup records no stacks. It may be from another stack's volume that had the same name.
    volume = snapshot.volumes.get(name)
    return name.count("_") <= 1 or (volume is not None and volume.created_at <= at)


def filter_snapshot(snapshot: Snapshot, scope: Scope) -> Snapshot:
    """Return a snapshot with only the user's stacks, shared networks and basic node information."""
    patterns = get_stack_patterns(snapshot.cluster)

    def filter_table[Item: (Service, Config, Network, Stack)](table: Mapping[Id, Item]) -> dict[Id, Item]:
        return {
            item.id: item for item in table.values() if scope.can_view(match_object_stack(patterns, item))
        }

    granted = _collect_grants(scope.view_teams)
    configs, services = filter_table(snapshot.configs), filter_table(snapshot.services)
    configs |= {key: snapshot.configs[key] for key in granted if key in snapshot.configs}
    secrets = {
        secret.id: secret
        for secret in snapshot.secrets.values()
        if (stack := get_object_stack(snapshot.cluster, secret))
        and (secret.id in granted or scope.can_view(stack))
    }
    networks = {network.id: network for network in snapshot.networks.values() if is_shared_network(network)}
    for network in filter_table(snapshot.networks).values():
        if not network.spec.ingress:
            networks[network.id] = network

    # Pending reasons can mention other teams' services, for example in a port conflict.
    visible_ids = services.keys()
    tasks = {
        task.id: _redact_task(snapshot, visible_ids, task)
        for task in _list_tasks_of_removed_services(snapshot, scope)
    }
    for service in services.values():
        # Safe during iteration, because no keys are added or removed.
        if service.pending_reason:
            reason = _redact_service_names(snapshot, visible_ids, service.pending_reason)
            services[service.id] = replace(service, pending_reason=reason)
        for task in snapshot.tasks_of(service.id).values():
            tasks[task.id] = _redact_task(snapshot, visible_ids, task)

    # Rebuild the indexes, because the originals reference hidden objects.
    indexes = IndexDraft(EMPTY_SNAPSHOT.indexes)
    tables = (
        (Kind.SERVICE, services),
        (Kind.NETWORK, networks),
        (Kind.SECRET, secrets),
        (Kind.CONFIG, configs),
    )
    for kind, table in tables:
        for item in table.values():
            indexes.update_object(kind, None, item)
    revisions = {
        key: revision for key, revision in snapshot.revisions.items() if scope.can_view(revision.stack)
    }
    for revision in revisions.values():
        indexes.update_object(Kind.REVISION, None, revision)
    for task in tasks.values():
        indexes.add_task(task, snapshot.template_of(task))

    volumes = {
        name: volume for name, volume in snapshot.volumes.items() if can_view_volume(snapshot, scope, name)
    }
    is_visible = cache(partial(can_view_volume, snapshot, scope))
    claims = _select_claims(snapshot, services.values(), volumes)
    for claim in claims.values():
        indexes.update_object(Kind.CLAIM, None, claim)

    certificates = {}
    for service in services.values():
        for route in get_allocated_routes(service):
            if route.host in snapshot.certificates:
                certificates[route.host] = _redact_certificate(snapshot.certificates[route.host])

    file_ids = secrets.keys() | configs.keys()
    templates = {key: template for key, template in snapshot.templates.items() if key[0] in visible_ids}
    templates |= {
        (task.service_id, task.template_version): snapshot.template_of(task) for task in tasks.values()
    }
    versions = {
        service_id: history
        for service_id, history in snapshot.template_versions.items()
        if service_id in visible_ids
    }
    audit_entries = {
        number: _redact_record(snapshot, visible_ids, entry)
        for number, entry in snapshot.audit_log.items()
        if entry.stack and scope.can_view(_get_audit_stack(snapshot.cluster, entry))
    }
    return Snapshot(
        version=snapshot.version,
        cluster=None if snapshot.cluster is None else _redact_cluster(snapshot.cluster),
        nodes=Map({node.id: _redact_node(node) for node in snapshot.nodes.values()}),
        services=Map(services),
        tasks=Map(tasks),
        networks=Map({network.id: replace(network, attachments=()) for network in networks.values()}),
        secrets=Map(secrets),
        configs=Map(configs),
        stacks=Map(filter_table(snapshot.stacks)),
        revisions=Map(revisions),
        deployments=Map(
            {key: _redact_deployment(snapshot, visible_ids, snapshot.deployments[key]) for key in revisions}
        ),
        certificates=Map(certificates),
        templates=Map(templates),
        template_versions=Map(versions),
        secret_history=Map(
            {key: data for key, data in snapshot.secret_history.items() if key[0] in file_ids}
        ),
        volumes=Map(volumes),
        claims=Map(claims),
        copies=Map({key: one for key, one in snapshot.copies.items() if is_visible(one.name)}),
        audit_log=Map(audit_entries),
        indexes=indexes.finish(),
        # Filtered snapshots have no change history and are diffed in full.
        history_from=snapshot.version,
        is_filtered=True,
    )


def _get_audit_stack(cluster: Cluster | None, entry: AuditRecord) -> str:
    """A setting may have adopted the secret since the entry was recorded."""
    match entry.action.split(maxsplit=3):
        case ["secret", _, name, *_]:
            return get_secret_record_stack(cluster, name, entry.stack)
        case _:
            return entry.stack


def _select_claims(
    snapshot: Snapshot, services: Iterable[Service], volumes: Iterable[str]
) -> dict[Id, Claim]:
    """Return the claims of the user's services, and those that say whose the user's volumes are."""
    by_service = snapshot.indexes.service_claims
    claims = [snapshot.claims[key] for service in services for key in by_service.get(service.spec.name, ())]
    claims += filter(None, (get_owner(snapshot, name) for name in volumes))
    return {claim.id: claim for claim in claims if claim.id in snapshot.claims}


def _list_tasks_of_removed_services(snapshot: Snapshot, scope: Scope) -> list[Task]:
    """Return the user's tasks that are still stopping, which `down` and `stack rm` wait for."""
    return [
        task
        for service_id in snapshot.indexes.by_service
        if service_id not in snapshot.services
        for task in snapshot.tasks_of(service_id).values()
        if scope.can_view(get_task_stack(snapshot, task))
    ]


def _redact_task(snapshot: Snapshot, visible_ids: Collection[Id], task: Task) -> Task:
    """Remove the names of other teams' services from a task's error message."""
    text = _redact_service_names(snapshot, visible_ids, task.status.err)
    if text == task.status.err:
        return task
    return replace(task, status=replace(task.status, err=text))


def _redact_deployment(snapshot: Snapshot, visible_ids: Collection[Id], deployment: Deployment) -> Deployment:
    return replace(deployment, message=_redact_service_names(snapshot, visible_ids, deployment.message))


def _redact_record(snapshot: Snapshot, visible_ids: Collection[Id], record: AuditRecord) -> AuditRecord:
    if record.deployment is None or not record.deployment.message:
        return record
    message = _redact_service_names(snapshot, visible_ids, record.deployment.message)
    return replace(record, deployment=replace(record.deployment, message=message))


def _redact_service_names(snapshot: Snapshot, visible_ids: Collection[Id], reason: str) -> str:
    """Remove the names of other teams' services from a pending reason, such as a port conflict."""

    def redact(match: re.Match[str]) -> str:
        service = snapshot.get_by_name(Kind.SERVICE, match[1])
        if service is None or service.id in visible_ids:
            return match[0]
        return "another service"

    return _SERVICE_MENTION.sub(redact, reason)


def _redact_cluster(cluster: Cluster) -> Cluster:
    """Strip keys, tokens, teams and most settings from the cluster object."""
    labels = {name: value for name, value in cluster.spec.labels.items() if name in _VISIBLE_SETTINGS}
    return Cluster(
        id=cluster.id,
        predecessors=cluster.predecessors,
        version=cluster.version,
        feature_level=cluster.feature_level,
        spec=ClusterSpec(labels=labels),
        root_ca=RootCA(cert=cluster.root_ca.cert),
        traefik=cluster.traefik,  # no view shows it, but the routes of the team's services depend on it
    )


def _redact_certificate(certificate: Certificate) -> Certificate:
    """Strip the PEM data, ACME order and challenge records from a certificate."""
    attempt = None
    if certificate.attempt is not None:
        attempt = replace(certificate.attempt, order=None)
    return replace(certificate, pem=b"", attempt=attempt, challenge_records=())


def _redact_node(node: Node) -> Node:
    """Reduce a node to its hostname, role, state and timestamps."""
    description = NodeDescription(hostname=node.description.hostname)
    status = NodeStatus(state=node.status.state, message=node.status.message if node.has_left else "")
    return Node(
        id=node.id,
        spec=NodeSpec(role=node.spec.role),
        version=node.version,
        created_at=node.created_at,
        updated_at=node.updated_at,
        description=description,
        status=status,
    )
