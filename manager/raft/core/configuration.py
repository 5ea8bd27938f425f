"""Cluster membership and single-server configuration changes (thesis section 4).

Defines value types only. The protocol is in `reconfigure`.
"""

import enum
from typing import NewType, assert_never

import msgspec

MemberId = NewType("MemberId", str)


class Suffrage(enum.Enum):
    """A member's voting status."""

    VOTER = "voter"
    LEARNER = "learner"  # receives the log, but does not vote and is not promoted automatically
    JOINING = "joining"  # a learner that is promoted once it has caught up (thesis 4.2.1)


class Member(msgspec.Struct, frozen=True, kw_only=True, gc=False, array_like=True):
    """A Raft member. Its address is stored in the log, so that peers can find it after a restart."""

    id: MemberId
    address: str
    suffrage: Suffrage = Suffrage.VOTER


class Configuration(msgspec.Struct, frozen=True, kw_only=True, gc=False, array_like=True):
    """The members of the group, sorted by ID."""

    members: tuple[Member, ...] = ()

    def find(self, member_id: MemberId) -> Member | None:
        return next((member for member in self.members if member.id == member_id), None)

    @property
    def voters(self) -> tuple[MemberId, ...]:
        return tuple(member.id for member in self.members if member.suffrage is Suffrage.VOTER)

    def with_member(self, member: Member) -> Configuration:
        members = [*self.without_member(member.id).members, member]
        return Configuration(members=tuple(sorted(members, key=lambda member: member.id)))

    def without_member(self, member_id: MemberId) -> Configuration:
        return Configuration(members=tuple(member for member in self.members if member.id != member_id))


class Add(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="add"):
    """Add a member as a learner. With `promote`, it becomes a voter once it has caught up."""

    id: MemberId
    address: str
    promote: bool = False


class Promote(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="promote"):
    """Promote a learner to a voter once it has caught up."""

    id: MemberId


class Demote(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="demote"):
    """Demote a voter to a learner."""

    id: MemberId


class Remove(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="remove"):
    """Remove a member."""

    id: MemberId


class UpdateAddress(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag="readdress"):
    """Change a member's address."""

    id: MemberId
    address: str


Change = Add | Promote | Demote | Remove | UpdateAddress


class InvalidChange(Exception):
    """The change is not valid for the current configuration. The message suggests a fix."""


def apply_change(configuration: Configuration, change: Change, *, caught_up: bool) -> Configuration:
    """Return the configuration that results from `change`.

    At most one voter is added or removed, so the old and new majorities overlap (thesis 4.1).
    """
    member = configuration.find(change.id)
    match change:
        case Add(address=address, promote=promote):
            if member is not None:
                raise InvalidChange(f"member {change.id} already exists at {member.address}")
            suffrage = Suffrage.JOINING if promote else Suffrage.LEARNER
            return configuration.with_member(Member(id=change.id, address=address, suffrage=suffrage))
        case Promote():
            # A lagging voter would raise the quorum size without helping to reach it.
            suffrage = Suffrage.VOTER if caught_up else Suffrage.JOINING
            return _with_suffrage(configuration, change.id, suffrage)
        case Demote():
            _check_not_last_voter(configuration, change.id)
            return _with_suffrage(configuration, change.id, Suffrage.LEARNER)
        case Remove():
            _require_member(configuration, change.id)
            _check_not_last_voter(configuration, change.id)
            return configuration.without_member(change.id)
        case UpdateAddress(address=address):
            return configuration.with_member(
                msgspec.structs.replace(_require_member(configuration, change.id), address=address)
            )
        case _:
            assert_never(change)


def _require_member(configuration: Configuration, member_id: MemberId) -> Member:
    member = configuration.find(member_id)
    if member is None:
        raise InvalidChange(f"member {member_id} is not part of this cluster")
    return member


def _with_suffrage(configuration: Configuration, member_id: MemberId, suffrage: Suffrage) -> Configuration:
    member = _require_member(configuration, member_id)
    # Promoting an existing voter must not revoke its vote while it catches up.
    if suffrage is Suffrage.JOINING and member.suffrage is Suffrage.VOTER:
        return configuration
    return configuration.with_member(msgspec.structs.replace(member, suffrage=suffrage))


def _check_not_last_voter(configuration: Configuration, member: MemberId) -> None:
    if configuration.voters == (member,):
        raise InvalidChange(f"member {member} is the only voter. Add and promote another member first")
