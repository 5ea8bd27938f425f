"""A deployment between rendering and commit, and the upload of the directories that it needs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from client.context import ClientContext
from deploy.manifest import Manifest
from deploy.plan import Plan

if TYPE_CHECKING:
    from deploy.planner.plan import PlannedDeployment
    from deploy.project.files.resolve import ProjectFiles


class RenderedStack(NamedTuple):
    """A manifest, and the parts of a deployment that stay on the client."""

    manifest: Manifest
    files: ProjectFiles | None = None


class PendingDeployment(NamedTuple):
    """A planned deployment that has not been applied."""

    rendered: RenderedStack
    plan: Plan
    choices: Mapping[str, str] = {}
    fallback: PlannedDeployment | None = None
    """The requests to send if the managers cannot apply a manifest."""

    @property
    def manifest(self) -> Manifest:
        return self.rendered.manifest


def upload(context: ClientContext, pending: PendingDeployment) -> None:
    """Upload the project files that the tasks mount."""
    if pending.rendered.files is not None:
        # Take only the node from the plan, so that a daemon cannot request an arbitrary local directory.
        seeds = {name: node_id for name, (node_id, _) in pending.plan.placement.seeds.items()}
        pending.rendered.files.upload(context, pending.manifest, seeds)
