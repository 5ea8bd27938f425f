"""Removes a stack's old images from a node. Implements `manager.deployments.images.RemoveImages`.

Other nodes expose only listing and pruning. The images are listed first, and the prune names the obsolete
ones.
"""

import json
import re
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import Any
from urllib.parse import urlencode

from manager.deployments.images import ConnectEngine, ImageCleanup
from node_agent.docker_api.http.messages import parse_engine_list
from node_agent.docker_api.passthrough.image_prune import IMAGE_PRUNE_PATH, ONLY_PARAMETER
from node_agent.docker_api.passthrough.remote_containers import RemoteEngineClient
from node_agent.image_gc.plan import list_names
from shoal_common.api.errors import Unavailable
from shoal_common.api.images.build_holds import is_expired_hold
from shoal_common.api.images.image_gc import ReferenceSet, normalize_image_name
from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL, RESTORED_IMAGE_PREFIX, directory_image_tag
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.http.connection import HangupMonitor
from worker.engines.docker.responses import EngineResponse

_BUILD_TAG = re.compile("[0-9a-f]{12}")


class OldImageRemover:
    def __init__(self) -> None:
        self._hangups: HangupMonitor | None = None
        """Created on first use and never closed, because the broker's end of a stream outlives a request."""

    async def remove(self, connect: ConnectEngine, cleanup: ImageCleanup) -> None:
        for label in (STACK_LABEL, DIRECTORY_IMAGE_LABEL):
            filters = {"filters": json.dumps({"label": [f"{label}={cleanup.stack}"]})}
            images = parse_engine_list(await self._request(connect, "GET", "/images/json", filters))
            obsolete = (image for image in images if is_obsolete(image, cleanup))
            names = [name for image in obsolete for name in list_names(image, "RepoTags") or [image["Id"]]]
            if names:
                await self._request(connect, "POST", IMAGE_PRUNE_PATH, {ONLY_PARAMETER: names})

    async def _request(
        self, connect: ConnectEngine, method: str, path: str, parameters: Mapping[str, str | Collection[str]]
    ) -> EngineResponse:
        self._hangups = self._hangups or HangupMonitor()
        query = urlencode(parameters, doseq=True)
        with closing(RemoteEngineClient("node", connect, self._hangups)) as engine:
            response = await engine.request(method, path, query=query)
        if not response.ok:
            raise Unavailable(response.message, code="node_unavailable")
        return response


def is_obsolete(image: Mapping[str, Any], cleanup: ImageCleanup) -> bool:
    """Return True if nothing refers to an image from the engine's list.

    A tag that Shoal did not generate protects the image. The latest build has one, deployed or not. So does
    the hold of a command that has yet to deploy its build.
    """
    tags = set(map(normalize_image_name, list_names(image, "RepoTags")))
    if not all(_is_generated(tag) or is_expired_hold(tag, cleanup.created_before / SECOND) for tag in tags):
        return False
    is_needed = ReferenceSet(cleanup.keep).matches(image["Id"], tags)
    return not is_needed and image["Created"] < cleanup.created_before // SECOND


def _is_generated(tag: str) -> bool:
    is_build = _BUILD_TAG.fullmatch(tag.rpartition(":")[2])
    return bool(is_build or directory_image_tag(tag) or tag.startswith(RESTORED_IMAGE_PREFIX))
