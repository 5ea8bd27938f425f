"""A deployment between rendering and commit, and the upload of the directories that it needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from shoal.client.context import ClientContext
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import Plan
lazy from shoal.deploy.project.files.resolve import ProjectFiles


class RenderedStack(NamedTuple):
    """A manifest, and the parts of a deployment that stay on the client."""

    manifest: Manifest
    files: ProjectFiles | None = None
    checkout: str = ""
    """The user's directory, whose commit the revision records unless the manifest already has an origin."""


class PendingDeployment(NamedTuple):
    """A planned deployment that has not been applied."""

    rendered: RenderedStack
    plan: Plan
    choices: Mapping[str, str] = {}

    @property
    def manifest(self) -> Manifest:
        return self.rendered.manifest

    @property
    def is_outdated(self) -> bool:
        """True if another deployment was committed after the project's files were compared."""
        compared = None if self.rendered.files is None else self.rendered.files.stack_version
        return bool(self.plan.steps) and compared not in (None, self.plan.precondition.stack_version)


def upload(context: ClientContext, pending: PendingDeployment) -> Manifest:
    """Upload the project files that the tasks mount, and return the manifest that commits them."""
    if pending.rendered.files is None:
        return pending.manifest
    # Take only the node from the plan, so that a daemon cannot request an arbitrary local directory.
    seeds = {name: node_id for name, (node_id, _) in pending.plan.placement.seeds.items()}
    return replace(pending.manifest, trees=pending.rendered.files.upload(context, pending.manifest, seeds))
