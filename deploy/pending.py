"""A deployment between rendering and commit, and the upload of the directories that it needs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from client.context import ClientContext
from deploy.manifest import Manifest
from deploy.plan import Plan
from stack_specs.plan_note import PlanNote

if TYPE_CHECKING:
    from deploy.planner.plan import PlannedDeployment
    from deploy.project.directory_upload import DirectoryArchive


class RenderedStack(NamedTuple):
    """A manifest, and the parts of a deployment that stay on the client."""

    manifest: Manifest
    archives: Sequence[DirectoryArchive] = ()
    find_local_edits: Callable[[Collection[str]], Iterable[PlanNote]] | None = None
    """Returns notes about local changes that are not deployed, given the volumes that will be seeded."""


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
    """Upload the directories that the tasks mount, and seed new volumes."""
    archives, seeds = pending.rendered.archives, pending.plan.placement.seeds
    if not archives and not seeds:
        return
    from deploy.project import directory_upload  # noqa: PLC0415 - only Compose projects have directories

    for archive in archives:
        directory_upload.upload_directory(context, archive)
    # Take only the node from the plan, so that a daemon cannot request an arbitrary local directory.
    for source in pending.manifest.data.sources:
        if source.name in seeds:
            directory_upload.seed_volume(context, source.name, source.seed_directory, seeds[source.name][0])
