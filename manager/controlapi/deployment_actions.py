"""The restarts and rollbacks of the deployment controller. Implements `controller.DeploymentActions`.

They are admitted like a client's commands, but committed together with the deployment's new status.
"""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext

from msgspec.structs import replace

from manager.access.teams.scope import get_user_scope
from manager.controlapi.control import admit
from manager.controlapi.stacks.rollback_images import CheckImages, check_no_images
from manager.deployments.auto_rollback import find_protected_release
from manager.queries.lifecycle.downgrades import find_downgrades
from manager.queries.stacks.revisions import require_revision
from manager.releases.outages import has_data
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.api.changes import Change, Expect, Put
from shoal_common.api.commands import AsUser, AttributedCommand, RollbackStack, UpdateService
from shoal_common.api.errors import Forbidden, StaleSnapshot
from shoal_common.api.ids import IdGenerator
from shoal_common.api.objects import Service
from shoal_common.api.stacks.deployments import AUTOMATIC_AUTHOR, Deployment
from shoal_common.api.states import Kind, TaskState
from shoal_common.text.suggestion import Suggestion


class AdmittedActions:
    def __init__(
        self,
        store: Store,
        proposer: Proposer,
        team_member_lock: asyncio.Lock,
        generate_id: IdGenerator,
        check_images: CheckImages = check_no_images,
    ) -> None:
        """`team_member_lock` is that of the leader's `Control`."""
        self._store, self._proposer = store, proposer
        self._check_images = check_images
        self._team_member_lock, self._generate_id = team_member_lock, generate_id

    async def restart(self, snapshot: Snapshot, status: Deployment, services: Sequence[Service]) -> None:
        """Restart the services, unless the revision's author may no longer deploy the stack."""
        revision = snapshot.revisions[status.id]
        if user := revision.team_member or revision.administrator:
            scope = get_user_scope(snapshot.cluster, user)
            if scope is None or not (scope.is_admin or scope.can_modify(status.stack)):
                raise Forbidden(
                    f"{user} may no longer deploy stack {status.stack}. Restart each service with "
                    f"`{Suggestion('service update --force')}`",
                    code="stack_access_denied",
                    stack=status.stack,
                )
        changes: list[Change] = [Put(object=status, base=status.version)]
        for service in services:
            template = service.spec.task_template
            template = replace(template, force_update=template.force_update + 1)
            command = UpdateService(
                request_id=self._generate_id(),
                id=service.id,
                version=service.spec_version,
                spec=replace(service.spec, task_template=template),
                registry_auth_from="spec",
            )
            for change in admit(snapshot, command).changes:
                match change:
                    case Put(object=Service() as restarted):
                        # A restart does not make the service differ from its Git commit.
                        changes.append(replace(change, object=replace(restarted, commit=service.commit)))
                    case _:
                        changes.append(change)
        await self._proposer.propose(changes)

    async def roll_back(self, snapshot: Snapshot, status: Deployment, to: int) -> None:
        """Roll back with the permissions and quota that the author of the protected release has now."""
        revision = find_protected_release(snapshot, status) or snapshot.revisions[status.id]
        rollback = RollbackStack(
            request_id=self._generate_id(), name=status.stack, to=to, reason=status.message, is_automatic=True
        )
        failed = replace(snapshot, deployments=snapshot.deployments.set(status.id, status))
        target = require_revision(snapshot, status.stack, to)
        kept = find_downgrades(failed, target).keys()
        rollback = (await self._check_images(failed, rollback)).complete(rollback)
        user = revision.team_member or revision.administrator
        scope = get_user_scope(snapshot.cluster, user)
        is_member = bool(user) and (scope is None or not scope.is_admin)
        command = AttributedCommand(
            by=AUTOMATIC_AUTHOR,
            command=AsUser(person=user, command=rollback) if is_member else rollback,
            user=revision.administrator,
        )
        # The decision to roll back holds only while nobody changes the stack's services.
        changes: list[Change] = [
            Expect(kind=Kind.SERVICE, id=service.id, base=service.version)
            for _, service in sorted(snapshot.services_of_stack(status.stack).items())
        ]
        async with self._team_member_lock if is_member else nullcontext():
            # Another member may have used up the quota in the meantime.
            latest = self._store.snapshot
            if latest.deployments.get(status.id) != snapshot.deployments[status.id]:
                raise StaleSnapshot(f"deployment {status.id} has changed")
            if get_user_scope(latest.cluster, user) != scope:
                raise StaleSnapshot(f"the permissions of {user} have changed")
            # The rollback must see the deployment as failed, or it would mark it as superseded.
            failed = replace(latest, deployments=latest.deployments.set(status.id, status))
            if find_downgrades(failed, target).keys() != kept:
                raise StaleSnapshot(f"a database of stack {status.stack} has started or exited")
            changes += _expect_no_start(latest, status.stack)
            admitted = (await asyncio.to_thread(admit, failed, command)).changes
            # The rollback writes the status itself if it inherits unfinished work.
            if not any(isinstance(change, Put) and change.object.id == status.id for change in admitted):
                changes.append(Put(object=status, base=status.version))
            await self._proposer.propose([*changes, *admitted])


def _expect_no_start(snapshot: Snapshot, stack: str) -> list[Change]:
    """Return conditions that fail if a prepared task starts on its data before the rollback is committed."""
    return [
        Expect(kind=Kind.TASK, id=task.id, base=task.version)
        for key, service in sorted(snapshot.services_of_stack(stack).items())
        if has_data(snapshot, service)
        for task in sorted(
            snapshot.select_tasks(key, lambda task: task.desired_state is TaskState.READY),
            key=lambda task: task.id,
        )
    ]
