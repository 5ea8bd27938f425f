"""User and group resolution against an image's /etc/passwd and /etc/group, following Docker's rules."""

from collections.abc import Iterator, Sequence

from shoal_common.api.values import Value
from worker.interfaces import EngineError

_MAX_ID = (1 << 31) - 1
"""Largest UID or GID that runtimes accept."""
_MAX_ID_DIGITS = 20
"""Longer numbers are treated as names, because `int()` rejects very long inputs."""


class UnknownUser(EngineError):
    """The user or group does not exist in the image."""

    code = "unknown_user"


class User(Value, frozen=True, kw_only=True):
    """UID and GIDs of a container process."""

    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    """Supplementary GIDs, including the primary GID."""


class _Group(Value, frozen=True, kw_only=True):
    """An /etc/group entry."""

    name: str
    gid: int
    members: tuple[str, ...]


def resolve_user(user_spec: str, extra_groups: Sequence[str], *, passwd: str, group: str) -> User:
    """Resolve `user[:group]`, where each part is a name or an ID. Numeric IDs need not exist in the image."""
    user, _, group_spec = user_spec.partition(":")
    groups = tuple(_parse_groups(group))
    name, uid, gid = _find_user(user, passwd)
    if group_spec:
        gid = _find_gid(group_spec, groups)
    # As in Docker, an explicit group replaces the user's group memberships from the image.
    image_gids = () if group_spec else tuple(entry.gid for entry in groups if name and name in entry.members)
    extra_gids = tuple(_find_gid(entry, groups) for entry in extra_groups)
    return User(uid=uid, gid=gid, groups=tuple(dict.fromkeys((gid, *image_gids, *extra_gids))))


def _find_user(user: str, passwd: str) -> tuple[str, int, int]:
    """Return the user's (name, UID, GID)."""
    number = _parse_id(user or "0")
    for name, *fields in _split_entries(passwd, min_fields=4):
        uid, gid = _parse_id(fields[1]), _parse_id(fields[2])
        if uid is not None and gid is not None and (uid == number if number is not None else name == user):
            return name, uid, gid
    if number is None:
        raise UnknownUser(f"unable to find user {user}: no matching entries in passwd file")
    # As in Docker, a UID without a passwd entry gets GID 0.
    return "", _validate_id(number), 0


def _find_gid(name_or_id: str, groups: Sequence[_Group]) -> int:
    """Resolve a group name or numeric ID to a GID."""
    number = _parse_id(name_or_id)
    for group in groups:
        if group.gid == number if number is not None else group.name == name_or_id:
            return group.gid
    if number is None:
        raise UnknownUser(f"unable to find group {name_or_id}: no matching entries in group file")
    return _validate_id(number)


def _parse_groups(text: str) -> Iterator[_Group]:
    """Yield the valid entries of /etc/group."""
    for name, *fields in _split_entries(text, min_fields=3):
        gid = _parse_id(fields[1])
        if gid is not None:
            yield _Group(name=name, gid=gid, members=tuple(fields[2].split(",")) if len(fields) > 2 else ())


def _split_entries(text: str, *, min_fields: int) -> Iterator[list[str]]:
    """Yield the fields of each line, skipping comments and lines with too few fields."""
    for line in text.splitlines():
        fields = line.strip().split(":")
        if len(fields) >= min_fields and not line.startswith("#"):
            yield fields


def _parse_id(text: str) -> int | None:
    """Parse a numeric ID. Returns None if `text` is a name."""
    return (
        int(text)
        if len(text) <= _MAX_ID_DIGITS and text.isascii() and text.removeprefix("-").isdecimal()
        else None
    )


def _validate_id(number: int) -> int:
    """Return the ID unchanged. Raises UnknownUser if it is out of range."""
    if not 0 <= number <= _MAX_ID:
        raise UnknownUser(f"uids and gids must be in range 0-{_MAX_ID}, got {number}")
    return number
