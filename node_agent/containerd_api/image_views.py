"""Conversion of containerd images to Docker API responses.

containerd stores one record per fully qualified name. Docker reports one image with all its names in familiar
form: `nginx:1` for `docker.io/library/nginx:1`.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from node_agent.docker_api.http.filters import Filters, compile_user_pattern
from node_agent.docker_api.http.messages import Json
from node_agent.docker_api.http.timestamps import parse_timestamp
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.specs import SECOND
from shoal_common.text.timestamps import ZERO_TIME, format_rfc3339
from worker.engines.containerd.image_commands import ImageDetails
from worker.engines.containerd.references import familiar_name
from worker.engines.docker.versions import ApiVersion

IMAGE_FILTERS = ("before", "dangling", "label", "label!", "reference", "since", "until")
_NONE = "<none>"
_GLOB = re.compile(r"\*|\?|\[[^\]]*\]?|[^*?\[]+")


def repo_tags(image: ImageDetails) -> list[str]:
    return [familiar_name(name) for name in image.names if "@" not in name]


def repo_digests(image: ImageDetails) -> list[str]:
    """Return the image's `repository@digest` references."""
    return sorted({f"{repository_name(name)}@{image.id}" for name in image.names})


def repository_name(name: str) -> str:
    """Return the familiar name without its tag or digest."""
    name = familiar_name(name.partition("@")[0])
    return name.rpartition(":")[0] if ":" in name.rpartition("/")[2] else name


def image_created_at(image: ImageDetails) -> int:
    """Return the creation time in Unix nanoseconds, or 0 if unknown."""
    if image.content is None or not image.content.created:
        return 0
    return parse_timestamp(image.content.created, now=0)


def image_labels(image: ImageDetails) -> Mapping[str, str]:
    """Return the labels from the image config. Empty if the content is missing on this node."""
    return {} if image.content is None else image.content.config.get("Labels") or {}


def image_size(image: ImageDetails) -> int:
    """Return the disk usage in bytes: containerd stores both compressed and unpacked layers."""
    return image.unpacked_size + (0 if image.content is None else image.content.size)


# -- list ----------------------------------------------------------------------------------------------------
def image_summary_to_json(image: ImageDetails, *, container_count: int, api_version: ApiVersion) -> Json:
    """Return the image's entry in `GET /images/json`."""
    names, references = repo_tags(image), repo_digests(image)
    if api_version < (1, 43):  # older clients expect a placeholder
        names = names or [f"{_NONE}:{_NONE}"]
        references = references or [f"{_NONE}@{_NONE}"]
    entry = {
        "Id": image.id,
        "ParentId": "",
        "RepoTags": names,
        "RepoDigests": references,
        "Created": image_created_at(image) // SECOND,
        "Size": image_size(image),
        # As in Docker, -1 means not calculated.
        "SharedSize": -1,
        "Labels": image_labels(image) or None,
        "Containers": container_count,
    }
    # Removed in API 1.44.
    if api_version < (1, 44):
        entry["VirtualSize"] = entry["Size"]
    return entry


def image_matches_filters(
    image: ImageDetails, filters: Filters, *, before: int | None = None, since: int | None = None
) -> bool:
    """Return True if the image matches the filters.

    `before` and `since` are creation time bounds in Unix nanoseconds.
    """
    created = image_created_at(image)
    return (
        ("dangling" not in filters or filters.get_bool("dangling", default=False) is not bool(image.names))
        and filters.matches_labels(image_labels(image))
        and not filters.is_excluded(image_labels(image))
        and ("reference" not in filters or _matches_reference(image, filters.get("reference")))
        and (before is None or created < before)
        and (since is None or created > since)
    )


def _matches_reference(image: ImageDetails, patterns: Sequence[str]) -> bool:
    names = [*repo_tags(image), *repo_digests(image)]
    return any(matches_reference_pattern(pattern, name) for pattern in patterns for name in names)


def matches_reference_pattern(pattern: str, name: str) -> bool:
    """Match a name against a Docker `reference` filter.

    `*` does not match a slash, and a pattern without a tag matches any tag. Raises InvalidArgument.
    """
    expression = compile_user_pattern("".join(map(_glob_token_to_regex, _GLOB.findall(pattern))))
    if expression is None:
        raise InvalidArgument(
            f"invalid filter reference={pattern}: syntax error in pattern",
            code="invalid_filter",
            filter="reference",
            value=pattern,
        )
    return expression.fullmatch(name) is not None or expression.fullmatch(repository_name(name)) is not None


def _glob_token_to_regex(token: str) -> str:
    if token == "*":
        return "[^/]*"
    if token == "?":
        return "[^/]"
    if token.startswith("[") and token.endswith("]"):
        return token
    return re.escape(token)


# -- inspect -------------------------------------------------------------------------------------------------
def image_to_json(image: ImageDetails, config: Mapping[str, Any], *, api_version: ApiVersion) -> Json:
    """Build the response to `GET /images/{name}/json`."""
    # Some builders write no history.
    content, history_entries = image.content, config.get("history") or [{}]
    content_size = 0 if content is None else content.size
    result = {
        "Id": image.id,
        "RepoTags": repo_tags(image),
        "RepoDigests": repo_digests(image),
        "Parent": "",
        "Comment": history_entries[-1].get("comment") or "",
        "Created": format_rfc3339(image_created_at(image)),
        "DockerVersion": "",
        "Author": config.get("author") or "",
        "Architecture": config.get("architecture") or "",
        "Variant": config.get("variant") or "",
        "Os": config.get("os") or "",
        "Size": content_size,
        "GraphDriver": {"Data": None, "Name": "overlayfs"},
        "RootFS": {"Type": "layers", "Layers": [] if content is None else list(content.diff_ids)},
        "Metadata": {"LastTagTime": format_rfc3339(image.last_tagged_at) if image.names else ZERO_TIME},
        "Descriptor": {
            "mediaType": image.target.media_type,
            "digest": image.target.digest,
            "size": image.target.size,
        },
        "Config": config.get("config") or {},
    }
    return {**result, "VirtualSize": content_size} if api_version < (1, 44) else result


def image_history_to_json(
    image: ImageDetails, config: Mapping[str, Any], sizes: Sequence[int]
) -> Sequence[Json]:
    """Return the image's build history, newest first. `sizes` lists the layer sizes, base layer first."""
    remaining_sizes, rows = list(sizes), list[Json]()
    for step in config.get("history") or ():
        created = str(step.get("created") or "")
        rows.append(
            {
                "Id": "<missing>",
                "Created": parse_timestamp(created, now=0) // SECOND if created else 0,
                "CreatedBy": step.get("created_by") or "",
                "Tags": None,
                # Instructions such as ENV create no layer.
                "Size": 0 if step.get("empty_layer") or not remaining_sizes else remaining_sizes.pop(0),
                "Comment": step.get("comment") or "",
            }
        )
    if rows:
        # Only the last entry has an ID, because builders discard intermediate images.
        rows[-1] = {**rows[-1], "Id": image.id, "Tags": repo_tags(image)}
    return rows[::-1]
