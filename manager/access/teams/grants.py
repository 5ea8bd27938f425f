"""Hands an existing stack to a team: what members could not do with it, and what a grant allows. Pure.

A stack often uses secrets, configs and log addresses that members could not have chosen. A grant lets the
team use exactly those. It changes no service, so nothing restarts. It is never implied, because another team
may use the same secret.
"""

import re
from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from manager.access.teams.scope import Scope, get_object_stack, get_team_scope
from manager.access.teams.services import find_restrictions, identify_log_destination
from manager.store.indexes import get_spec_references
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import Grant, GrantKind, Team, Teams
from shoal_common.api.objects import Config, Network, Secret, Service
from shoal_common.api.specs import LogDriver
from shoal_common.api.stacks.local_files import is_local_files_secret
from shoal_common.api.states import Kind
from shoal_common.text.suggestion import Suggestion

_MAX_LISTED = 10


def list_missing_grants(snapshot: Snapshot, team: Team, stacks: Collection[str]) -> list[Grant]:
    """Return what the services of these stacks use, and only a grant can give the team."""
    scope = get_team_scope(snapshot.cluster, team)
    needed = {
        grant
        for stack, services in _group_services(snapshot, stacks).items()
        for service in services
        for grant in _iter_needed(snapshot, scope, stack, service)
    }
    return sorted(needed.difference(team.grants), key=lambda grant: (grant.stack, grant.kind, grant.name))


def _group_services(snapshot: Snapshot, stacks: Collection[str]) -> dict[str, list[Service]]:
    by_stack: dict[str, list[Service]] = {stack: [] for stack in sorted(stacks)}
    for service in sorted(snapshot.services.values(), key=lambda service: service.spec.name):
        if (stack := get_object_stack(snapshot.cluster, service)) in by_stack and service.hook_run is None:
            by_stack[stack].append(service)
    return by_stack


def _iter_needed(snapshot: Snapshot, scope: Scope, stack: str, service: Service) -> Iterator[Grant]:
    mounted = (snapshot.get(kind, reference) for kind, reference in get_spec_references(service.spec))
    named = (snapshot.get_by_name(Kind.SECRET, name) for name in service.web_secrets if name)
    for file in (*mounted, *named):
        if not isinstance(file, Secret | Config) or is_local_files_secret(file.spec.name, file.spec.data):
            continue
        # A setting's secret is in no stack, and stays closed.
        if (owner := get_object_stack(snapshot.cluster, file)) and not scope.can_modify(owner):
            kind = GrantKind.SECRET if isinstance(file, Secret) else GrantKind.CONFIG
            yield Grant(kind=kind, id=file.id, name=file.spec.name, stack=stack)
    driver = service.spec.task_template.log_driver
    if driver is not None and (destination := identify_log_destination(driver)):
        yield Grant(kind=GrantKind.LOG, id=destination, name=_name_log_destination(driver), stack=stack)


def _name_log_destination(driver: LogDriver) -> str:
    """Return a name such as `syslog@logs.example.org:514`. The rest of an address may be a credential."""
    hosts = []
    for option, value in sorted(driver.options.items()):
        if option.endswith(("address", "endpoint", "url")):
            scheme, is_url, rest = value.partition("://")
            hosts.append(re.split("[/?#]", (rest if is_url else scheme).rpartition("@")[2])[0])
    return "@".join((driver.name or "default", *filter(None, hosts)))


def drop_grants_of_lost_stacks(snapshot: Snapshot, teams: Teams) -> Teams:
    """A grant ends when the team no longer owns the stack that it was given for."""
    cluster = snapshot.cluster and replace(snapshot.cluster, teams=teams)

    def review(team: Team) -> Team:
        scope = get_team_scope(cluster, team)
        return replace(team, grants=tuple(grant for grant in team.grants if scope.can_modify(grant.stack)))

    return replace(teams, teams=tuple(review(team) if team.grants else team for team in teams.teams))


# -- warnings for the administrator --------------------------------------------------------------------------
def describe_restrictions(snapshot: Snapshot, team: Team, stacks: Collection[str]) -> Iterator[str]:
    """Describe what keeps the team's members from deploying these stacks, and what a grant would allow."""
    owner = get_team_scope(snapshot.cluster, team)
    missing = [grant for grant in list_missing_grants(snapshot, team, stacks) if not owner.can_use(grant.id)]
    scope = get_team_scope(snapshot.cluster, replace(team, grants=(*team.grants, *missing)))
    for stack, services in _group_services(snapshot, stacks).items():
        if grants := [grant for grant in missing if grant.stack == stack]:
            users = (
                one for one in services if not {*_iter_needed(snapshot, owner, stack, one)}.isdisjoint(grants)
            )
            yield (
                f"team {team.name} can't deploy {_list_names(users)}, because stack {stack} uses "
                f"{', '.join(_describe_grants(snapshot, team, grants))}. To let the team use and read "
                f"these, without a restart, run `{Suggestion('team grant', team.name, stack)}`"
            )
        by_reason: dict[str, list[Service]] = {}
        for service in services:
            for reason in dict.fromkeys(_iter_reasons(snapshot, scope, service)):
                by_reason.setdefault(reason, []).append(service)
        for reason, restricted in by_reason.items():
            yield f'only an administrator can deploy {_list_names(restricted)}. Members are told "{reason}"'


def _iter_reasons(snapshot: Snapshot, scope: Scope, service: Service) -> Iterator[str]:
    networks = [snapshot.get(kind, reference) for kind, reference in get_spec_references(service.spec)]
    for _, message in find_restrictions(snapshot, scope, service):
        reason = message
        for network in (item for item in networks if isinstance(item, Network)):
            reason = reason.replace(network.id, network.spec.name)  # a member would get only the ID
        yield reason


def _describe_grants(snapshot: Snapshot, team: Team, grants: Iterable[Grant]) -> Iterator[str]:
    """Name each grant, and the stacks of others that use the same secret or config."""
    scope = get_team_scope(snapshot.cluster, team)
    for grant in grants:
        if grant.kind is GrantKind.LOG:
            yield f"log driver {grant.name}"
            continue
        users = snapshot.users_of(Kind(grant.kind), grant.id).values()
        stacks = {get_object_stack(snapshot.cluster, service) for service in users}
        others = ", ".join(sorted(stack for stack in stacks if not scope.can_modify(stack)))
        yield f"{grant.kind} {grant.name}{others and f' (also used by {others})'}"


def _list_names(services: Iterable[Service]) -> str:
    names = [service.spec.name for service in services]
    return ", ".join(names[:_MAX_LISTED]) + (
        f" and {len(names) - _MAX_LISTED} more" if names[_MAX_LISTED:] else ""
    )
