"""The plan's notes on a project's files: at most one of each kind, however many trees there are. Pure."""

import os
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from shoal.client.util.humanize import format_decimal_size
from shoal.deploy.git_query import (
    Unknown,
)
from shoal.deploy.project.files.git import has_foreign_group
from shoal.deploy.project.files.sources import Bind
from shoal.deploy.project.files.sync import Transfer
from shoal_common.api.stacks.project_files import IGNORED, MAX_HISTORY_BYTES, Entry, iter_ancestors
from shoal_common.api.storage.file_deliveries import format_paths
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion, repeat_flag

EXCLUDE_HINT = "list it under `x-shoal: {exclude: [...]}` in the Compose file"
_MAX_OVERWRITTEN = 5
"""The command discards only the paths that the note names."""


def describe_changes(
    transfers: Sequence[Transfer], ignored_files: Iterable[str] | Unknown = ()
) -> Iterator[str]:
    """`ignored_files` are ignored files that become configs or secrets for the first time."""
    sizes = {transfer: transfer.measure() for transfer in transfers if transfer.comparison.copied}
    if sizes:
        # Files from outside the project directory are the least expected.
        ranked = sorted(sizes, key=lambda transfer: (not transfer.source.is_outside, -sizes[transfer]))
        count = format_count(sum(transfer.comparison.copied for transfer in sizes), "file")
        paths = format_paths(transfer.source.label for transfer in ranked)
        replaced = _name(ranked, lambda transfer: transfer.comparison.replaced)
        text = f"uploads {count} ({format_decimal_size(sum(sizes.values()))}) from {paths}"
        yield f"{text}, replacing {replaced}" if replaced else text
    failure = next((transfer.git_failure for transfer in sizes if transfer.git_failure), None)
    if isinstance(ignored_files, Unknown):
        failure, ignored_files = ignored_files, ()
    if failure:
        yield f"may include files that Git ignores, because {failure.cause}"
    private = [*ignored_files, *(name for one in transfers for name in one.name_paths(_iter_private(one)))]
    if private:
        private.sort(key=lambda name: not _is_env_file(os.fsencode(name)))
        yield (
            f"includes ignored or .env files: {format_paths(private)}. To keep a path on this computer, "
            f"{EXCLUDE_HINT}"
        )
    if deleted := _name(transfers, lambda transfer: transfer.comparison.deleted):
        yield f"deletes {deleted}, which this checkout no longer has"
    if chmodded := _name(transfers, lambda transfer: transfer.comparison.chmodded):
        yield f"changes the mode or owner of {chmodded}"
    if ignored := _name(transfers, _iter_replaced_ignored):
        yield f"a rollback cannot restore {ignored}, which Git ignores"
    if large := _name(transfers, lambda transfer: transfer.comparison.irreversible):
        limit = format_decimal_size(MAX_HISTORY_BYTES)
        yield f"a rollback cannot restore {large}, because a volume keeps only {limit} of earlier files"


def describe_kept(paths: str, *, is_commit: bool) -> str:
    if is_commit:
        return f"keeps the deployed {paths}, which the commit lacks. To change it, deploy without --git"
    return f"keeps the deployed {paths}, which this checkout lacks"


def describe_omissions(transfers: Sequence[Transfer], *, is_commit: bool) -> Iterator[str]:
    conflicts = {t: sorted({*t.comparison.conflicts}.difference(t.comparison.protected)) for t in transfers}
    if any(conflicts.values()):
        yield describe_conflicts(conflicts)
    if protected := describe_protected(transfers):
        yield f"{protected}. The deployed files stay. To change them, use --yes"
    if kept := _name(transfers, _iter_kept):
        yield describe_kept(kept, is_commit=is_commit)
    if narrowed := _name(transfers, _iter_narrowed):
        yield (
            f"only the owner's write permission is uploaded for {narrowed}, because the rest matches this "
            "checkout's umask. If a container needs it, give just that path the container's group with "
            "chgrp, or run chmod in the container"
        )
    if held := _name(transfers, lambda transfer: transfer.comparison.held):
        yield f"local databases and unreadable files are not copied: {held}"
    if recovery := _name(
        transfers, lambda transfer: transfer.recovery_files if transfer.comparison.copied else ()
    ):
        yield f"does not upload the recovery file {recovery}"
    errors: dict[str, list[str]] = {}
    for transfer in transfers:
        if transfer.comparison.error:
            errors.setdefault(transfer.comparison.error, []).append(transfer.source.label)
    for error, labels in errors.items():
        yield f"local changes to {format_paths(labels)} are not copied: {error}"


def describe_protected(transfers: Sequence[Transfer]) -> str:
    """Describe the changes that need a confirmation, or return an empty string."""
    replaced = _name(
        transfers, lambda one: (path for path in one.comparison.protected if path in one.entries)
    )
    deleted = _name(
        transfers, lambda one: (path for path in one.comparison.protected if path not in one.entries)
    )
    problems = (
        replaced
        and f"this checkout has other contents for {replaced}, which another checkout uploaded outside Git",
        deleted and f"this checkout no longer has {deleted}, which a rollback could not restore",
    )
    return "; ".join(filter(None, problems))


def describe_conflicts(conflicts: Mapping[Transfer, Sequence[bytes]]) -> str:
    names = [name for transfer, paths in conflicts.items() for name in transfer.name_paths(paths)]
    others = repeat_flag("--overwrite", names[1:_MAX_OVERWRITTEN])
    return (
        f"conflict in {format_paths(names)}: a container changed the cluster's version. To discard that, run "
        f"`{Suggestion('up -d --overwrite', names[0], *others)}`. To keep it, copy it here with "
        f"`{Suggestion('project cp')}`. To keep both, merge it into your file before you overwrite it"
    )


def describe_converted(paths: Iterable[str]) -> str:
    scripts_first = sorted(paths, key=lambda path: (posixpath.splitext(path)[1] != ".sh", path))
    return (
        f"this checkout has CRLF line endings in {format_paths(scripts_first)}, but the commit has LF. They "
        "are deployed as they are, which breaks scripts. Clone the repository with Git's core.autocrlf set "
        "to false, or commit `* text=auto eol=lf` in .gitattributes and clone it again"
    )


def describe_denied_write(bind: Bind, user: str, entry: Entry) -> str:
    """Warn if the service's user cannot write to a new mount, or return an empty string."""
    text = describe_write_access(bind.service, user, bind.source.label, entry)
    return text and f"{text}. If it needs to, run `{suggest_chown(bind.service, user, bind.target)}`"


def describe_write_access(service: str, user: str, path: str, entry: Entry) -> str:
    """Say that the user cannot write to the entry, or return an empty string."""
    name, _, group = user.partition(":")
    is_owner = name == str(entry.uid) and entry.mode & 0o200
    is_member = (group or "0") == str(entry.gid) and entry.mode & 0o020
    if name in ("", "0", "root") or is_owner or is_member or entry.mode & 0o002:
        return ""
    return (
        f"{service} runs as user {name}, which {'cannot' if name.isdecimal() else 'may not be able to'} "
        f"write to {path} (owner {entry.uid})"
    )


def suggest_chown(service: str, user: str, target: str) -> Suggestion:
    return Suggestion("project run --no-deps --user 0 --entrypoint chown", service, "-R", user, target)


def _name(transfers: Sequence[Transfer], select: Callable[[Transfer], Iterable[bytes]]) -> str:
    return format_paths(name for transfer in transfers for name in transfer.name_paths(select(transfer)))


def _iter_private(transfer: Transfer) -> Iterator[bytes]:
    """Yield the new files that are not in Git on purpose, or their directory if all of that is new."""
    added = {*transfer.comparison.added}
    ignored = {path for path in added if path in transfer.entries and transfer.entries[path].flags & IGNORED}
    for path in sorted(added & transfer.entries.keys()):
        if transfer.entries[path].kind == "directory":
            continue
        if path in ignored:
            yield min((path, *(above for above in iter_ancestors(path) if above in ignored)), key=len)
        elif _is_env_file(path) and not transfer.is_in_git:
            yield path


def _iter_narrowed(transfer: Transfer) -> Iterator[bytes]:
    """Yield the topmost writable paths that lose a permission.

    The group bit of an ordinary checkout is reported only once for each mount or directory.
    """
    writable = {path for bind, path in transfer.mounts.items() if not bind.read_only}
    added, changed = {*transfer.comparison.added}, {*transfer.comparison.chmodded}
    paths = {
        path
        for path, entry in transfer.narrowed.items()
        if (path in added and (entry.kind == "directory" or path in writable))
        or path in changed
        or entry.mode & 0o002
        or has_foreign_group(entry)
        if not writable.isdisjoint((path, *iter_ancestors(path)))
    }
    return (path for path in sorted(paths) if paths.isdisjoint(iter_ancestors(path)))


def _iter_kept(transfer: Transfer) -> Iterator[bytes]:
    """Yield the kept paths, except those that are left out on purpose."""
    excluded = {*transfer.listing.excluded}
    yield from (
        path for path in transfer.comparison.kept if excluded.isdisjoint((path, *iter_ancestors(path)))
    )
    yield from transfer.kept


def _iter_replaced_ignored(transfer: Transfer) -> Iterator[bytes]:
    entries = (transfer.entries.get(path) for path in transfer.comparison.replaced)
    return (entry.path for entry in entries if entry is not None and entry.flags & IGNORED)


def _is_env_file(path: bytes) -> bool:
    return posixpath.basename(path).startswith(b".env")
