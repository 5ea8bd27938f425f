"""Audit log entries, as shown by `shoal audit`. Pure.

Each command in `shoal_common.api.commands` supplies its own description. Object names are resolved from the
store.
"""

from collections.abc import Sequence
from typing import assert_never

from msgspec.structs import replace

from manager.access.teams.scope import (
    get_object_stack,
    get_secret_record_stack,
    get_teams,
    infer_stack,
    resolve_stack,
)
from manager.controlapi.setting_changes import (
    describe_node_changes,
    describe_receivers,
    describe_service_changes,
    describe_swarm_changes,
    describe_team_changes,
)
from manager.data.volume_stacks import get_volume_stacks
from manager.store.snapshot import Snapshot
from shoal_common.api.access.accounts import Session
from shoal_common.api.access.teams import (
    ChangeGrants,
    CredentialChange,
    PutCertificate,
    PutIdentity,
    PutInvitation,
    PutMember,
    PutPasskey,
    PutPassword,
    PutReceivers,
    PutTeam,
    PutToken,
    PutUserCA,
    RemoveTeam,
    RemoveUser,
    RevokeCredential,
    TeamChange,
    Token,
    TouchSessions,
)
from shoal_common.api.changes import AuditEntry, Change, Put
from shoal_common.api.commands import (
    UNCHANGED,
    AsUser,
    ObjectRef,
    UnattributedCommand,
    UpdateCluster,
    UpdateConfigObject,
    UpdateNode,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config, Network, Node, Object, Secret, Service, Stack, Volume
from shoal_common.api.specs import ConfigSpec, NetworkSpec, SecretSpec, ServiceSpec
from shoal_common.api.states import Kind


def build_audit_entry(
    snapshot: Snapshot, command: UnattributedCommand, actor: str, changes: Sequence[Change] = ()
) -> AuditEntry:
    """Build the audit entry for a command. `snapshot` is the state before its `changes` are applied."""
    words, stack = [], ""
    for part in command.audit_args():
        match part:
            case str():
                words.append(part)
            case ObjectRef(kind=Kind.STACK, id=stack):
                words.append(stack)
            case ObjectRef(kind=Kind.NODE, id=node_id):
                words.append(_resolve_hostname(snapshot, node_id))
            case ObjectRef(kind=Kind.VOLUME, id=volume):
                words.append(volume)
                stack = _find_volume_stack(snapshot, volume, changes)
            case ObjectRef():
                name, stack = _resolve_name_and_stack(snapshot, part)
                words.append(name)
            case SecretSpec(name=name, labels=labels):
                words.append(name)
                stack = resolve_stack(snapshot.cluster, name, labels)
                stack = get_secret_record_stack(snapshot.cluster, name, stack)
            case ServiceSpec() | NetworkSpec() | ConfigSpec():
                words.append(part.name)
                stack = resolve_stack(snapshot.cluster, part.name, part.labels)
            case _:
                words.append(_describe_team_change(snapshot, part))
    if isinstance(command, UpdateCluster) and snapshot.cluster is not None:
        words += describe_swarm_changes(snapshot.cluster.spec, command.spec)
    request = command.command if isinstance(command, AsUser) else command
    for updated in (change.object for change in changes if isinstance(change, Put)):
        if isinstance(request, UpdateNode) and isinstance(updated, Node) and updated.id == request.id:
            words += describe_node_changes(snapshot.nodes[request.id].spec, updated.spec)
        elif isinstance(request, UpdateService) and isinstance(updated, Service) and updated.id == request.id:
            words += describe_service_changes(snapshot.services[request.id], updated)
    if isinstance(request, UpdateService | UpdateSecret | UpdateConfigObject) and all(
        _is_unchanged(snapshot, change.object) for change in changes if isinstance(change, Put)
    ):
        words.append(UNCHANGED)
    return AuditEntry(actor=actor, action=" ".join(words), stack=stack)


def _is_unchanged(snapshot: Snapshot, written: Object) -> bool:
    """`docker stack deploy` resubmits every object of the stack, and the stack records that run."""
    if isinstance(written, Stack):
        return True
    if isinstance(written, Service) and (before := snapshot.services.get(written.id)):
        return replace(written, history=before.history) == before  # the store maintains the history
    return written in (snapshot.secrets.get(written.id), snapshot.configs.get(written.id))


def _find_volume_stack(snapshot: Snapshot, name: str, changes: Sequence[Change]) -> str:
    """Return the volume's only stack, or "". Of a removed volume, only the restored backup knows it."""
    stacks = {*get_volume_stacks(snapshot, name)}
    for written in (change.object for change in changes if isinstance(change, Put)):
        if isinstance(written, Volume) and written.id == name:
            stacks.update(written.stacks)
    return "" if len(stacks) > 1 else next(iter(stacks), infer_stack(snapshot.cluster, name))


def _resolve_name_and_stack(snapshot: Snapshot, ref: ObjectRef) -> tuple[str, str]:
    """Return an object's (name, stack), or (ID, "") if the object no longer exists."""
    item = snapshot.get(ref.kind, ref.id)
    if not isinstance(item, Service | Network | Secret | Config):
        return ref.id, ""
    name, stack = item.spec.name, get_object_stack(snapshot.cluster, item)
    return name, get_secret_record_stack(snapshot.cluster, name, stack) if isinstance(item, Secret) else stack


def _resolve_hostname(snapshot: Snapshot, node_id: Id) -> str:
    return snapshot.hostname_of(node_id) or node_id


def _describe_team_change(snapshot: Snapshot, change: TeamChange) -> str:
    match change:
        case PutTeam(team=team, is_new=True):
            return f"team create {team.name}"
        case PutTeam(team=team):
            before = get_teams(snapshot.cluster).get_team(team.name) or team
            return " ".join((f"team update {team.name}", *describe_team_changes(before, team)))
        case RemoveTeam(name=name):
            return f"team rm {name}"
        case PutMember(team=team, user=user, role=None):
            return f"team remove {team} {user}"
        case PutMember(team=team, user=user, role=role):
            return f"team add --role {role} {team} {user}"
        case PutReceivers(team=team, notify=notify):
            return f"team update --notify {team} notify={describe_receivers(notify)}"
        case ChangeGrants(team=team, added=added, removed=removed):
            names = [*(f"{grant.kind}={grant.name}" for grant in added), *removed]
            return " ".join(
                ("team grant" if added else "team update --grant-rm", team, *dict.fromkeys(names))
            )
        case RemoveUser(user=user):
            return f"user rm {user}"
        case PutUserCA():
            return "create user CA"
        case _:
            return _describe_credential_change(snapshot, change)


def _describe_credential_change(snapshot: Snapshot, change: CredentialChange) -> str:
    match change:
        case PutToken(token=Token(session=Session() as session, user=user)):
            return f"sign in as {user} from {session.browser or 'an unknown browser'}"
        case PutToken(token=token):
            return f"user token {token.user}"
        case PutCertificate(certificate=certificate, replaces=True):
            return f"user cert --replace {certificate.user}"
        case PutCertificate(certificate=certificate):
            return f"user cert {certificate.user}"
        case PutInvitation(invitation=invitation):
            return f"user invite {invitation.user}"
        case PutPassword(password=password, invitation=invitation_id):
            suffix = " (by invitation)" if invitation_id else ""
            return f"user password {password.user}{suffix}"
        case PutPasskey(passkey=passkey):
            return f"add passkey for {passkey.user}"
        case PutIdentity(identity=identity):
            is_known = any(
                existing.id == identity.id for existing in get_teams(snapshot.cluster).accounts.identities
            )
            action = "confirm" if is_known else "link"
            return f"{action} SSO account for {identity.user} at {identity.issuer}"
        case TouchSessions(ids=ids):
            return f"record session activity ({len(ids)})"
        case RevokeCredential(id=credential_id):
            return _describe_revocation(snapshot, credential_id)
        case _:
            assert_never(change)


def _describe_revocation(snapshot: Snapshot, credential_id: Id) -> str:
    """Describe the revocation of a token, certificate or session."""
    for credential in get_teams(snapshot.cluster).credentials:
        if credential.id != credential_id:
            continue
        if isinstance(credential, Token) and credential.session is not None:
            browser = credential.session.browser or "an unknown browser"
            return f"sign out {credential.user} from {browser}"
        return f"user revoke {credential_id[:12]} (user {credential.user})"
    return f"user revoke {credential_id[:12]} (unknown user)"
