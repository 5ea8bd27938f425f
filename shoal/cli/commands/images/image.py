"""`shoal image` commands and their top-level aliases, which manage images on this node's engine."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from shoal.cli.cmdutil.all_nodes import ALL_NODES
from shoal.cli.cmdutil.inspection import inspect_each
from shoal.cli.cmdutil.prune import (
    FORCE,
    confirm,
    format_image_removal,
    format_pruned_image,
    print_reclaimed_space,
    print_removed,
    read_prune_filters,
)
from shoal.cli.formatting.columns import Column, format_unix_time_ago, print_objects
from shoal.cli.formatting.render import FORMAT, INSPECT_FORMAT, NO_TRUNC, QUIET, truncate
from shoal.cli.framework.command import Command, CommandGroup, LazyCommand, Names
from shoal.cli.prompts import YES
from shoal.cli.session import Session
from shoal.client.all_nodes import query_all_nodes
from shoal.client.archive.upload import open_archive
from shoal.client.connection.client import encode_filters, iter_json_stream
from shoal.client.errors import CliError
from shoal.client.flags.key_values import DISABLE_CONTENT_TRUST, FILTER
from shoal.client.flags.parser import LIST, SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.images.progress import display_progress, download_archive, get_error_message
from shoal.client.images.pull_push import pull_image, push_image, push_to_nodes
from shoal.client.images.references import build_platform_query, build_tag_query, parse_reference
from shoal.client.util import humanize
from shoal.client.util.names import short_id
from shoal_common.text.humanize import format_count

# -- shared flags --------------------------------------------------------------------------------------------
PLATFORM = Flag("platform", TEXT, "Platform to select from a multi-platform image (e.g. linux/arm64)")
PLATFORM_WITH_ENV_DEFAULT = PLATFORM._replace(env_var="DOCKER_DEFAULT_PLATFORM")
"""--platform for `pull` and `import`, which take a default from the environment."""
ALL_TAGS = Flag("all-tags", SWITCH, "Include all tags in the repository", short="a")
QUIET_PROGRESS = Flag("quiet", SWITCH, "Suppress progress output", short="q")


# -- pull and push -------------------------------------------------------------------------------------------
def _pull(session: Session, parsed: ParsedArguments) -> None:
    """Pull an image. If the tag defaults to `latest`, print a notice, because this often surprises users."""
    flags, (name,) = parsed.flags, parsed.args
    reference = parse_reference(name)
    if flags.is_enabled("all-tags") and (reference.tag or reference.digest):
        raise CliError("tag can't be used with --all-tags/-a")
    quiet = flags.is_enabled("quiet")
    if not quiet and not flags.is_enabled("all-tags") and not reference.tag and not reference.digest:
        session.print_line("Using default tag: latest")
    pull_image(
        session,
        name,
        None if quiet else session.out,
        platform=flags.text("platform"),
        all_tags=flags.is_enabled("all-tags"),
    )
    session.print_line(_format_full_reference(name, all_tags=flags.is_enabled("all-tags")))


def _format_full_reference(name: str, *, all_tags: bool) -> str:
    """Return the fully qualified reference, which scripts read from the last line of a pull or push."""
    reference = parse_reference(name)
    full = f"{reference.domain}/{reference.path}"
    if reference.digest:
        return f"{full}@{reference.digest}"
    return full if all_tags else f"{full}:{reference.tag or 'latest'}"


def _push(session: Session, parsed: ParsedArguments) -> None:
    """Push an image to its registry, or to the swarm's nodes with --to-nodes."""
    flags, (name,) = parsed.flags, parsed.args
    reference = parse_reference(name)
    if flags.is_enabled("all-tags") and reference.tag:
        raise CliError("tag can't be used with --all-tags/-a")
    quiet = flags.is_enabled("quiet")
    # --node implies --to-nodes.
    if flags.is_enabled("to-nodes") or "node" in flags:
        push_to_nodes(session, name, flags.get_list("node"), None if quiet else session.out)
        return
    push_image(
        session,
        name,
        None if quiet else session.out,
        platform=flags.text("platform"),
        all_tags=flags.is_enabled("all-tags"),
    )
    if quiet:
        session.print_line(_format_full_reference(name, all_tags=flags.is_enabled("all-tags")))


# -- local images --------------------------------------------------------------------------------------------
def _rm(session: Session, parsed: ParsedArguments) -> None:
    """Remove images, printing the untagged references and deleted layers."""
    flags, errors = parsed.flags, []
    query = {"force": flags.is_enabled("force"), "noprune": flags.is_enabled("no-prune")}
    for name in parsed.args:
        try:
            removed = session.client.delete(f"/images/{name}", query) or ()
        except CliError as error:
            errors.append(error.message)
            continue
        for image in removed:
            session.print_line(format_image_removal(image))
    if errors:
        raise CliError("\n".join(errors))


def _tag(session: Session, parsed: ParsedArguments) -> None:
    source, target = parsed.args
    session.client.post(f"/images/{source}/tag", query=build_tag_query(target))


def _history(session: Session, parsed: ParsedArguments) -> None:
    layers = session.client.get(f"/images/{parsed.args[0]}/history") or []
    print_objects(
        session, HISTORY_COLUMNS, ("ID", "CreatedSince", "CreatedBy", "Size", "Comment"), layers, parsed.flags
    )


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    inspect_each(session, parsed, lambda name: session.client.get(f"/images/{name}/json"), kind="ImageFacts")


# -- archives ------------------------------------------------------------------------------------------------
def _save(session: Session, parsed: ParsedArguments) -> None:
    query = {"names": list(parsed.args), **build_platform_query(parsed.flags.text("platform"))}
    target = parsed.flags.text("output") or "-"
    download_archive(session, "/images/get", query, target, f"Saving {' '.join(parsed.args)} to {target}")


def _load(session: Session, parsed: ParsedArguments) -> None:
    """Load images from an archive. Progress is requested only if stdout is a terminal."""
    flags = parsed.flags
    with open_archive(
        session.stdin, flags.text("input"), "an image archive created by `shoal save`"
    ) as chunks:
        query = {
            "quiet": flags.is_enabled("quiet") or not session.is_terminal,
            **build_platform_query(flags.text("platform")),
        }
        with session.client.stream("/images/load", query, method="POST", body=chunks) as response:
            display_progress(session.out, iter_json_stream(response))


def _import(session: Session, parsed: ParsedArguments) -> None:
    """Import an image. The daemon fetches URLs; the client uploads files."""
    flags, (source, *name) = parsed.flags, parsed.args
    is_url = source.startswith(("http://", "https://"))
    query: dict[str, Any] = {"fromSrc": source if is_url else "-", **build_tag_query(name[0] if name else "")}
    query |= {
        "message": flags.text("message"),
        "changes": flags.get_list("change"),
        "platform": flags.text("platform"),
    }
    with (
        open_archive(
            session.stdin,
            "" if source == "-" else source,
            "an archive of the image's filesystem",
            required=not is_url,
        ) as chunks,
        session.client.stream("/images/create", query, method="POST", body=chunks) as response,
    ):
        for message in iter_json_stream(response):
            # The engine has already sent status 200, so failures arrive as stream messages.
            if error_message := get_error_message(message):
                raise CliError(error_message)
            session.print_line(message.get("status", ""))


# -- prune ---------------------------------------------------------------------------------------------------
def _prune(session: Session, parsed: ParsedArguments) -> None:
    """Remove dangling images, or all unused images with --all."""
    prune_all, on_all_nodes = parsed.flags.is_enabled("all"), parsed.flags.is_enabled("all-nodes")
    subject = "all dangling images"
    if prune_all:
        subject = "all images without at least one container associated to them"
    scope = " on every node in the cluster" if on_all_nodes else ""
    confirm(session, parsed, "image", f"This will remove {subject}{scope}.")
    filters = {**read_prune_filters(session, parsed), "dangling": ["false" if prune_all else "true"]}
    if on_all_nodes:
        _print_node_prune_reports(
            session, query_all_nodes(session, "/images/prune", encode_filters(filters), method="POST")
        )
        return
    report = session.client.post("/images/prune", query=encode_filters(filters))
    print_removed(session, "Deleted Images:", map(format_pruned_image, report.get("ImagesDeleted") or ()))
    print_reclaimed_space(session, report.get("SpaceReclaimed") or 0)


def _print_node_prune_reports(session: Session, reports: Sequence[tuple[str, Any]]) -> None:
    """Print one summary line per node, because listing every layer would be too verbose."""
    total = 0
    for node, report in reports:
        layers = sum(bool(image.get("Deleted")) for image in report.get("ImagesDeleted") or ())
        size = report.get("SpaceReclaimed") or 0
        session.print_line(
            f"{node}: {format_count(layers, 'layer')} deleted, {humanize.format_decimal_size(size)}"
        )
        total += size
    print_reclaimed_space(session, total)


# -- `history` columns ---------------------------------------------------------------------------------------
HISTORY_COLUMNS = (
    Column("ID", "IMAGE", lambda layer, context: layer["Id"] if context.no_trunc else short_id(layer["Id"])),
    Column(
        "CreatedSince",
        "CREATED",
        lambda layer, context: format_unix_time_ago(layer.get("Created", 0), now=context.now),
    ),
    Column(
        "CreatedAt",
        "CREATED AT",
        lambda layer, _: f"{datetime.fromtimestamp(layer.get('Created', 0), UTC):%Y-%m-%dT%H:%M:%SZ}",
    ),
    Column(
        "CreatedBy",
        "CREATED BY",
        lambda layer, context: _format_created_by(layer.get("CreatedBy", ""), no_trunc=context.no_trunc),
    ),
    Column("Size", "SIZE", lambda layer, _: humanize.format_decimal_size(layer.get("Size", 0), digits=3)),
    Column("Comment", "COMMENT", lambda layer, _: layer.get("Comment", "")),
)


def _format_created_by(command: str, *, no_trunc: bool) -> str:
    """Format a build instruction for the CREATED BY column."""
    line = command.replace("\t", " ")
    return line if no_trunc else str(truncate(line, 45))  # a plain string stays short on a terminal


# -- command definitions -------------------------------------------------------------------------------------
pull = Command(
    "pull",
    _pull,
    help="Pull an image from a registry",
    arguments="NAME[:TAG|@DIGEST]",
    flags=(ALL_TAGS, DISABLE_CONTENT_TRUST, PLATFORM_WITH_ENV_DEFAULT, QUIET_PROGRESS),
    names=Names("image", "advise", "project pull", is_top_level_only=True),
)
push = Command(
    "push",
    _push,
    help="Push an image to a registry or to cluster nodes",
    arguments="NAME[:TAG]",
    flags=(
        ALL_TAGS,
        DISABLE_CONTENT_TRUST,
        Flag("node", LIST, "Nodes to push the image to (implies --to-nodes)", complete="node"),
        PLATFORM,
        QUIET_PROGRESS,
        Flag("to-nodes", SWITCH, "Push to all nodes instead of a registry"),
    ),
    complete="image",
    names=Names("image", "advise", "project push", is_top_level_only=True),
)
rm = Command(
    "rm",
    _rm,
    help="Remove one or more images",
    arguments="IMAGE [IMAGE...]",
    flags=(
        Flag(
            "force",
            SWITCH,
            "Remove the image even if it has other tags or is used by a stopped container",
            short="f",
        ),
        Flag("no-prune", SWITCH, "Keep untagged parent images"),
    ),
    aliases=("rmi", "remove"),
    complete="image",
)
tag = Command(
    "tag", _tag, help="Add a tag to an image", arguments="IMAGE[:TAG] NEW_NAME[:TAG]", complete="image"
)
history = Command(
    "history",
    _history,
    help="Show the layer history of an image",
    arguments="IMAGE",
    flags=(
        FORMAT,
        Flag("human", SWITCH, "Show human-readable sizes and times", short="H", default="true", hidden=True),
        NO_TRUNC,
        QUIET,
    ),
    complete="image",
    names=Names("image", "resolve", "project history", is_top_level_only=True),
)
inspect = Command(
    "inspect",
    _inspect,
    help="Show details of one or more images",
    arguments="IMAGE [IMAGE...]",
    flags=(INSPECT_FORMAT,),
    complete="image",
)
save = Command(
    "save",
    _save,
    help="Save images to a tar archive",
    arguments="IMAGE [IMAGE...]",
    flags=(
        Flag("output", TEXT, "Output file (default: standard output)", short="o", complete="file"),
        PLATFORM,
    ),
    complete="image",
)
load = Command(
    "load",
    _load,
    help="Load images from an archive created by `save`",
    flags=(
        Flag("input", TEXT, "Input file (default: standard input)", short="i", complete="file"),
        PLATFORM,
        QUIET_PROGRESS,
    ),
)
import_ = Command(
    "import",
    _import,
    help="Create an image from a filesystem archive",
    arguments="FILE|URL|- [REPOSITORY[:TAG]]",
    flags=(
        Flag("change", LIST, "Dockerfile instruction to apply to the image", short="c"),
        Flag("message", TEXT, "Commit message for the image history", short="m"),
        PLATFORM_WITH_ENV_DEFAULT,
    ),
    complete="file",
)
prune = Command(
    "prune",
    _prune,
    help="Remove unused images",
    flags=(
        Flag("all", SWITCH, "Also remove unused images that have tags", short="a"),
        Flag("filter", FILTER, "Filter the images to remove (e.g. until=24h)"),
        ALL_NODES._replace(help="Prune images on every node in the cluster"),
        FORCE,
        YES,
    ),
)

group = CommandGroup(
    "image",
    {
        "build": LazyCommand("shoal.cli.commands.images.build", "build", "Build an image from a Dockerfile"),
        "history": history,
        "import": import_,
        "inspect": inspect,
        "load": load,
        "ls": LazyCommand("shoal.cli.commands.images.image_list", "ls", "List images", aliases=("list",)),
        "prune": prune,
        "pull": pull,
        "push": push,
        "rm": rm,
        "save": save,
        "tag": tag,
    },
    help="Manage images on this node",
    scope="node",
)
