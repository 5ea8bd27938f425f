"""Image pull and push, using the Docker CLI's credentials.

The engine performs the transfer but stores no credentials, so each request carries those for the image's
registry. `push_to_nodes` copies an image directly to other nodes, for swarms without a registry.
"""

from collections.abc import Sequence
from io import StringIO
from itertools import chain
from typing import TextIO

from shoal.client.connection.client import iter_json_stream
from shoal.client.context import ClientContext
from shoal.client.images import registry_auth
from shoal.client.images.progress import display_progress, notify_if_slow
from shoal.client.images.references import build_platform_query, build_pull_query, parse_reference
from shoal_common.text import images
from shoal_common.text.registries import HUB


def pull_image(
    session: ClientContext, name: str, out: TextIO | None, *, platform: str = "", all_tags: bool = False
) -> None:
    """Pull an image, writing progress to `out` unless it is None."""
    query = build_pull_query(name, all_tags=all_tags)
    if platform:
        query["platform"] = platform
    _transfer(session, name, "/images/create", query, out)


def push_image(
    session: ClientContext, name: str, out: TextIO | None, *, platform: str = "", all_tags: bool = False
) -> None:
    """Push an image. The tag defaults to `latest` rather than all tags, as in Docker 20.10 and later."""
    reference = parse_reference(name)
    tag = "" if all_tags else reference.tag or "latest"
    query = {"tag": tag, **build_platform_query(platform)}
    _transfer(session, name, f"/images/{reference._replace(tag='', digest='').familiar}/push", query, out)


def push_to_nodes(session: ClientContext, name: str, nodes: Sequence[str], out: TextIO | None) -> None:
    """Push an image to the given nodes, or to all nodes. Raises CliError if any node fails to receive it."""
    with session.client.stream(
        f"/shoal/images/{images.with_default_tag(name)}/push", {"node": list(nodes)}, method="POST"
    ) as response:
        display_progress(out or StringIO(), iter_json_stream(response))


def _transfer(
    session: ClientContext, name: str, path: str, query: dict[str, str], out: TextIO | None
) -> None:
    """Start a pull or push on the engine and display its progress.

    Prints a waiting message if the registry does not respond within a second.
    """
    server = parse_reference(name).domain
    waiting_message = f"waiting for {'Docker Hub' if server == HUB else server} to respond"
    headers = {"X-Registry-Auth": registry_auth.load_auth_header(session, name)}
    with (
        notify_if_slow(session, waiting_message) as timer,
        session.client.stream(path, query, method="POST", headers=headers) as response,
    ):
        messages = iter_json_stream(response)
        # The first message means that the registry has responded.
        first = next(messages, None)
        timer.cancel()
        # Errors arrive in the stream, so consume it even if progress is hidden.
        display_progress(out or StringIO(), chain([] if first is None else [first], messages))


def pull_for_next_up(session: ClientContext, image: str, out: TextIO | None, *, platform: str = "") -> None:
    """Pull an image and retag it, because engines record the last tag time but not the pull time."""
    pull_image(session, image, out, platform=platform)
    reference = images.parse(images.with_default_tag(image))
    if reference.digest:
        return  # digest references are immutable
    repository = reference._replace(tag="").familiar
    session.client.post(f"/images/{image}/tag", None, {"repo": repository, "tag": reference.tag})
