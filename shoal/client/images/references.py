"""Conversion of image references to Engine API query parameters.

The reference parser is in `shoal_common.text.images`.
"""

import json

from shoal.client.errors import CliError
from shoal_common.text import images


def build_tag_query(name: str) -> dict[str, str]:
    """Return the `repo` and `tag` parameters for naming an image, or no parameters if `name` is empty.

    Raises CliError if the name is invalid or has a digest, since digests are derived from content.
    """
    if not name:
        return {}
    reference = parse_reference(name)
    if reference.digest:
        raise CliError(f"invalid image name {name}: expected NAME[:TAG] without a digest")
    return {"repo": reference._replace(tag="").familiar, "tag": reference.tag}


def build_pull_query(name: str, *, all_tags: bool = False) -> dict[str, str]:
    """Return the parameters for a pull by digest or tag, defaulting to `latest`.

    An empty tag pulls all tags.
    """
    reference = parse_reference(name)
    tag = reference.digest or reference.tag or ("" if all_tags else "latest")
    return {"fromImage": reference._replace(tag="", digest="").familiar, "tag": tag}


def build_platform_query(text: str) -> dict[str, str]:
    """Convert OS/ARCH[/VARIANT] to the `platform` parameter. Raises CliError if it is invalid."""
    if not text:
        return {}
    os_name, _, rest = text.partition("/")
    architecture, _, variant = rest.partition("/")
    if not os_name or not architecture:
        raise CliError(f'invalid platform "{text}": expected OS/ARCH[/VARIANT], such as linux/arm64')
    platform = {"os": os_name, "architecture": architecture}
    if variant:
        platform["variant"] = variant
    return {"platform": json.dumps(platform)}


def parse_reference(name: str) -> images.Reference:
    """Parse an image reference. Raises CliError if it is invalid."""
    try:
        return images.parse(name)
    except ValueError as error:
        raise CliError(f"invalid reference format: {error}") from None
