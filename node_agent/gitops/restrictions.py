"""The restrictions of a team's sync that need the nodes, the registries or the manager's files.

The leader's admission decides the rest. See `manager.access.teams.git_syncs`.
"""

import asyncio
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from itertools import product
from pathlib import Path
from typing import NamedTuple

from manager.access.teams.admission import redact_message
from manager.access.teams.git_syncs import authorize_commit
from manager.access.teams.images import ImageUse, list_new_images
from manager.access.teams.scope import Scope
from manager.access.teams.services import check_service_policy
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.images.shared_images import SharedImages
from node_agent.docker_api.resources.requests import convert_json
from node_agent.docker_api.teams.image_access import check_image_access
from shoal.client.connection.docker_config import read_config
from shoal.client.context import ClientContext
from shoal.client.images.registry_auth import load_auth_header
from shoal.deploy.manifest import Manifest
from shoal_common.api.commands import DeployStack
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.objects import Config, Network, Secret, Service
from shoal_common.api.registry_logins import get_registry, select_login
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, Mount, ServiceSpec, TaskSpec
from shoal_common.api.states import Kind


class Restrictions(NamedTuple):
    """Without `scopes`, everything is allowed."""

    images: SharedImages
    snapshot: Snapshot
    stack: str
    scopes: Sequence[Scope]

    def check_bind_mounts(self, manifest: Manifest) -> None:
        """Raise Forbidden for a host path. The plan's messages would describe its contents."""
        for scope, request in product(self.scopes, manifest.objects.services):
            mounts = request.body["TaskTemplate"]["ContainerSpec"].get("Mounts") or ()
            binds = tuple(convert_json(mount, Mount) for mount in mounts if mount.get("Type") == "bind")
            task = TaskSpec(container_spec=ContainerSpec(mounts=binds))
            check_service_policy(
                self.snapshot, scope, ServiceSpec(name=request.name, task_template=task), Extensions()
            )

    async def check_deployment(self, snapshot: Snapshot, command: DeployStack) -> None:
        """Raise Forbidden before a refused commit has an effect on any node."""
        for scope in self.scopes:
            try:
                await asyncio.to_thread(authorize_commit, snapshot, scope, command)
            except NotFound as error:
                # A member knows only the ID of a hidden object, but the commit has named it.
                item = snapshot.get(Kind(str(error.details["kind"])), str(error.details["name"]))
                if not isinstance(item, Service | Network | Secret | Config):
                    raise
                problem = f"{error.details['kind']} {item.spec.name} is not in your stacks"
                raise Forbidden(problem, code="permission_denied") from error
            await check_image_access(self.images, snapshot, scope, list_new_images(snapshot, command))

    async def check_build_images(self, names: Sequence[str], logins: Mapping[str, str]) -> None:
        """Raise Forbidden if a build could read an image on this node that the team may not run."""
        uses = [ImageUse(name, self.stack, tuple(logins.items())) for name in names]
        for scope in self.scopes:
            await check_image_access(self.images, self.snapshot, scope, uses, everywhere=False)

    async def explain_manager_login(self, names: Iterable[str], logins: Mapping[str, str]) -> str:
        """Describe an image that only this manager's own login can pull, or return an empty string."""
        for name in names:
            if "/" not in name or not (own := await asyncio.to_thread(_load_manager_login, name)):
                continue
            saved = logins.get(get_registry(name), "")
            if any([await self.images.fetch_access(name, login) for login in {"", saved}]):
                continue
            # If the registry doesn't answer, assume that the team's login works, if it has one.
            is_admitted = await self.images.fetch_access(name, own)
            if is_admitted or (is_admitted is None and not saved):
                return f"image {name} needs the manager's registry login"
        return ""

    def redact(self, text: str) -> str:
        """The team's members can read the sync's problem and warnings."""
        for scope in self.scopes:
            text = redact_message(self.snapshot, scope, text)
        return text


def get_manager_config_dir() -> str:
    """Return the directory with root's registry logins."""
    return os.environ.get("DOCKER_CONFIG", "/root/.docker")


def _load_manager_login(image: str) -> str:
    with closing(ClientContext(host=None, tls=None, env={}, config_dir=get_manager_config_dir())) as context:
        return select_login(load_auth_header(context, image), image)


def write_team_config(directory: Path) -> str:
    """Create a Docker configuration that has the manager's plugins and proxies, but none of its logins."""
    source = get_manager_config_dir()
    config = read_config(source)
    plugins = [*(config.get("cliPluginsExtraDirs") or ()), os.path.join(source, "cli-plugins")]
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text(
        json.dumps({"cliPluginsExtraDirs": plugins, "proxies": config.get("proxies") or {}})
    )
    return str(directory)
