"""`image ls` and `images`: list images, one row per reference.

With --all-nodes, lists the images of the whole cluster and adds columns for the nodes that have and lack each
image.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from shoal.cli.cmdutil.all_nodes import ALL_NODES
from shoal.cli.formatting.columns import CellContext, Column, format_unix_time_ago, print_objects
from shoal.cli.formatting.render import NO_TRUNC, QUIET, make_format_flag
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.all_nodes import query_all_nodes
from shoal.client.connection.client import Json, encode_filters
from shoal.client.errors import CliError
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments
from shoal.client.util import humanize
from shoal.client.util.names import short_id

NONE = "<none>"
DEFAULT_COLUMNS = ("Repository", "Tag", "ID", "CreatedSince", "Size")


class ImageRow(NamedTuple):
    """One reference to an image. As in Docker, each reference gets its own row."""

    image: Json
    repository: str = NONE
    tag: str = NONE
    digest: str = NONE
    nodes: tuple[str, ...] = ()
    """Nodes that have the image."""


def _ls(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    query: dict[str, object] = dict(
        encode_filters(
            group_filters([*flags.get_list("filter"), *(("reference", name) for name in parsed.args)])
        )
    )
    if flags.is_enabled("all"):
        query["all"] = True
    if flags.is_enabled("tree"):
        for name in ("all-nodes", "digests", "format", "no-trunc", "quiet"):
            if name in flags:
                raise CliError(f"--{name} is not supported with --tree")
        tree = _iter_tree_rows(session.client.get("/images/json", {**query, "manifests": True}) or ())
        print_objects(
            session,
            _TREE_COLUMNS,
            [column.field for column in _TREE_COLUMNS],
            tree,
            flags.with_value("format", "table"),
        )
        return
    on_all_nodes = flags.is_enabled("all-nodes")
    if on_all_nodes:
        responses = query_all_nodes(session, "/images/json", query)
    else:
        responses = [("", session.client.get("/images/json", query))]

    with_digests = flags.is_enabled("digests") or ".Digest" in flags.text("format")
    node_rows = []
    for node, images in responses:
        for image in images or ():
            node_rows += [(node, row) for row in iter_image_rows(image, with_digests=with_digests)]
    rows = merge_node_rows(node_rows)
    if flags.is_enabled("quiet"):  # deduplicate by ID
        rows = list({row.image["Id"]: row for row in rows}.values())

    columns: Sequence[Column] = COLUMNS
    visible_columns = [*DEFAULT_COLUMNS]
    if with_digests:
        visible_columns.insert(2, "Digest")
    if on_all_nodes:
        nodes = [node for node, _ in responses]
        columns = (*COLUMNS, *_build_node_columns(nodes, is_partial=session.is_partial))
        visible_columns += ["Nodes", "Missing"]
    print_objects(session, columns, visible_columns, rows, flags)


def _build_node_columns(nodes: Sequence[str], *, is_partial: bool) -> tuple[Column, Column]:
    """Build the ON and NOT ON columns. If `is_partial` (some nodes did not respond), ON never shows "all"."""

    def format_present(row: ImageRow, _: CellContext) -> str:
        if len(row.nodes) == len(nodes) and not is_partial:
            return "all"
        return ",".join(row.nodes)

    def format_missing(row: ImageRow, _: CellContext) -> str:
        return ",".join(node for node in nodes if node not in row.nodes)

    return Column("Nodes", "ON", format_present), Column("Missing", "NOT ON", format_missing)


# -- rows ----------------------------------------------------------------------------------------------------
def merge_node_rows(node_rows: Iterable[tuple[str, ImageRow]]) -> list[ImageRow]:
    """Merge per-node rows into one row per reference and image ID, newest first."""
    by_name: dict[tuple[str, ...], ImageRow] = {}
    for node, row in node_rows:
        # The same reference can resolve to different images on different nodes.
        key = (row.repository, row.tag, row.digest, row.image["Id"])
        existing = by_name.setdefault(key, row)
        by_name[key] = existing._replace(nodes=(*existing.nodes, node))
    return sorted(by_name.values(), key=lambda row: -row.image.get("Created", 0))


def iter_image_rows(image: Json, *, with_digests: bool) -> Iterator[ImageRow]:
    """Yield a row for each tag, and for each digest of an untagged repository.

    With `with_digests`, a tag gets one row per repository digest.
    """
    tags = _group_by_repository(image.get("RepoTags"), ":")
    digests = _group_by_repository(image.get("RepoDigests"), "@")
    if not tags and not digests:
        yield ImageRow(image)
    for repository in dict.fromkeys((*tags, *digests)):
        repo_digests = digests.get(repository, []) if with_digests or repository not in tags else []
        for tag in tags.get(repository) or [NONE]:
            for digest in repo_digests or [NONE]:
                yield ImageRow(image, repository, tag, digest)


def _iter_tree_rows(images: Iterable[Json]) -> Iterator[tuple[str, str, int, int, bool]]:
    """Yield each reference, followed by its platforms. Only the containerd image store reports those."""
    for image in images:
        manifests = image.get("Manifests") or ()
        content = sum(manifest["Size"]["Content"] for manifest in manifests) if manifests else -1
        variants = [manifest for manifest in manifests if manifest.get("ImageData")]
        for row in iter_image_rows(image, with_digests=False):
            name = row.repository if row.tag == NONE else f"{row.repository}:{row.tag}"
            yield name, image["Id"], image.get("Size", 0), content, image.get("Containers", 0) > 0
        for variant in variants:
            data, size = variant["ImageData"], variant["Size"]
            platform = "/".join(filter(None, map(data["Platform"].get, ("os", "architecture", "variant"))))
            name = f"{'└─' if variant is variants[-1] else '├─'} {platform}"
            yield name, variant["ID"], size["Total"], size["Content"], bool(data.get("Containers"))


def _group_by_repository(names: Iterable[str] | None, separator: str) -> dict[str, list[str]]:
    """Group tags or digests by repository."""
    by_repository: dict[str, list[str]] = {}
    for name in names or ():
        # With the containerd image store, a tag may have a digest suffix.
        text = name.partition("@")[0] if separator == ":" else name
        repository, _, suffix = text.rpartition(separator)
        # Skip dangling images (`<none>:<none>`), and names like `registry:5000/app` where the colon precedes
        # a port.
        if not repository or repository == NONE or "/" in suffix:
            continue
        entries = by_repository.setdefault(repository, [])
        if suffix not in entries:
            entries.append(suffix)
    return by_repository


# -- columns -------------------------------------------------------------------------------------------------
COLUMNS = (
    Column("Repository", "REPOSITORY", lambda row, _: row.repository),
    Column("Tag", "TAG", lambda row, _: row.tag),
    Column("Digest", "DIGEST", lambda row, _: row.digest),
    Column(
        "ID", "IMAGE ID", lambda row, look: row.image["Id"] if look.no_trunc else short_id(row.image["Id"])
    ),
    Column(
        "CreatedSince",
        "CREATED",
        lambda row, look: format_unix_time_ago(row.image.get("Created", 0), now=look.now),
    ),
    Column("CreatedAt", "CREATED AT", lambda row, _: humanize.format_unix_time(row.image.get("Created", 0))),
    Column("Size", "SIZE", lambda row, _: humanize.format_decimal_size(row.image.get("Size", 0), digits=3)),
    Column("Containers", "CONTAINERS", lambda row, _: _format_count(row.image.get("Containers", -1))),
    Column("SharedSize", "SHARED SIZE", lambda row, _: _format_image_size(row.image.get("SharedSize", -1))),
    Column("UniqueSize", "UNIQUE SIZE", lambda row, _: _format_unique_size(row.image)),
)
_TREE_COLUMNS = (
    Column("Image", "IMAGE", lambda row, _: row[0]),
    Column("ID", "ID", lambda row, _: short_id(row[1])),
    Column("DiskUsage", "DISK USAGE", lambda row, _: _format_image_size(row[2])),
    Column("ContentSize", "CONTENT SIZE", lambda row, _: _format_image_size(row[3])),
    Column("InUse", "IN USE", lambda row, _: "yes" if row[4] else ""),
)


def _format_count(count: int) -> str:
    """Format a count. The engine reports -1 if the value was not computed."""
    return "N/A" if count < 0 else str(count)


def _format_image_size(size: int) -> str:
    return "N/A" if size < 0 else humanize.format_decimal_size(size, digits=3)


def _format_unique_size(image: Json) -> str:
    shared = image.get("SharedSize", -1)
    return "N/A" if shared < 0 else _format_image_size(image.get("Size", 0) - shared)


ls = Command(
    "ls",
    _ls,
    help="List images",
    arguments="[REPOSITORY[:TAG]]",
    flags=(
        Flag("all", SWITCH, "Include intermediate images", short="a"),
        ALL_NODES,
        Flag("digests", SWITCH, "Show digests"),
        Flag("filter", FILTER, "Filter images (e.g. dangling=true)", short="f"),
        make_format_flag("imagesFormat"),
        NO_TRUNC,
        QUIET,
        Flag("tree", SWITCH, "Show the platforms of each image"),
    ),
    aliases=("list",),
    complete="image",
)
