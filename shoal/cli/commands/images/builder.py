"""`shoal builder`: manages builds and the build cache. `build` is also a top-level command."""

from shoal.cli.cmdutil.prune import FORCE, confirm, print_reclaimed_space, print_removed, read_prune_filters
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.connection.client import encode_filters
from shoal.client.flags.key_values import FILTER
from shoal.client.flags.parser import BYTES, SWITCH, Flag, ParsedArguments


def _prune(session: Session, parsed: ParsedArguments) -> None:
    """Remove the build cache."""
    flags = parsed.flags
    prune_all = flags.is_enabled("all")
    confirm(
        session,
        parsed,
        "builder",
        f"This will remove all {'build cache' if prune_all else 'dangling build cache'}.",
    )
    query = {**encode_filters(read_prune_filters(session, parsed)), **({"all": True} if prune_all else {})}
    if "keep-storage" in flags:
        # API 1.48 renamed the parameter. An engine that finds neither name deletes the whole cache.
        query["keep-storage"] = query["reserved-space"] = flags.value("keep-storage")
    report = session.client.post("/build/prune", query=query) or {}
    print_removed(session, "Deleted build cache objects:", report.get("CachesDeleted") or ())
    print_reclaimed_space(session, report.get("SpaceReclaimed") or 0)


group = CommandGroup(
    "builder",
    {
        "build": LazyCommand("shoal.cli.commands.images.build", "build", "Build an image from a Dockerfile"),
        "prune": Command(
            "prune",
            _prune,
            help="Remove the build cache",
            flags=(
                Flag("all", SWITCH, "Remove all build cache, not only dangling entries", short="a"),
                Flag("filter", FILTER, "Filter the cache entries to remove (e.g. until=24h)"),
                FORCE,
                YES,
                Flag("keep-storage", BYTES, "Amount of build cache to retain"),
            ),
        ),
    },
    help="Manage builds and the build cache",
    scope="node",
)
