"""A stack that is deployed through real admission and the real store."""

import itertools

from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.loops.features import check_changes
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    AsUser,
    AttributedCommand,
    CreateService,
    DeployStack,
    Renewal,
    RollbackStack,
    UpdateSecret,
    UpdateService,
)
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    NetworkAttachmentConfig,
    ReplicatedMode,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
)
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource, DeploymentState
from shoal_common.api.states import Kind
from testkit.snapshots import apply_changes, new_cluster, snapshot_with

LABELS = {STACK_LABEL: "shop"}
OPTIONS = DeploymentOptions(source=DeploymentSource.CLI)


def spec(name, image="app:1", *, replicas=1, env=(), secret="", network="", stack="shop", mounts=(), **task):
    secrets = ()
    if secret:
        secrets = (SecretReference(secret_id=secret, secret_name=secret, file=FileTarget(name="key")),)
    return ServiceSpec(
        name=f"{stack}_{name}",
        labels={STACK_LABEL: stack},
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
        task_template=TaskSpec(
            container_spec=ContainerSpec(image=image, env=env, secrets=secrets, mounts=mounts),
            networks=(NetworkAttachmentConfig(target=network),) if network else (),
            **task,
        ),
    )


class StackRig:
    def __init__(self, level=FEATURE_LEVEL, teams=None):
        self.now = snapshot_with(new_cluster(feature_level=level, teams=teams))
        self._ids = itertools.count()

    def generate_id(self):
        return f"id{next(self._ids)}"

    def apply(self, *changes):
        self.now = apply_changes(self.now, *changes, at=(self.now.version + 1) * 10**9)

    def run(self, command, *, user=""):
        if user:
            command = AsUser(person=user, command=command)
        command = AttributedCommand(by=f"{user or 'root'} on m1", command=command)
        admission = admit(self.now, command)
        check_changes(self.now, admission.changes)
        if admission.changes:
            self.apply(*admission.changes)
        return admission

    def service(self, name, stack="shop"):
        return self.now.get_by_name(Kind.SERVICE, f"{stack}_{name}")

    def put(self, service_spec, extensions=None, auth=""):
        """Return the command that creates or updates the service."""
        common = {"spec": service_spec, "extensions": extensions or Extensions(), "registry_auth": auth}
        live = self.now.get_by_name(Kind.SERVICE, service_spec.name)
        if live is None:
            return CreateService(id=self.generate_id(), **common)
        return UpdateService(request_id=self.generate_id(), id=live.id, version=live.version, **common)

    def rotate(self, secret_id, data):
        secret = self.now.secrets[secret_id]
        return UpdateSecret(
            request_id=self.generate_id(),
            id=secret_id,
            version=secret.version,
            spec=SecretSpec(name=secret.spec.name, labels=secret.spec.labels, data=data),
            renewal=Renewal(),
        )

    def deploy(self, *parts, text="v1", state=DeploymentState.SUCCESSFUL, user="", **fields):
        """Deploy the specs and commands, and end the deployment in `state`."""
        command = DeployStack(
            request_id=self.generate_id(),
            spec=StackSpec(name="shop", text=text, author="claimed"),
            parts=tuple(self.put(part) if isinstance(part, ServiceSpec) else part for part in parts),
            **{"deployment": OPTIONS, **fields},
        )
        admission = self.run(command, user=user)
        self.finish(state)
        return admission

    def roll_back(self, to=0, *, user=""):
        admission = self.run(RollbackStack(request_id=self.generate_id(), name="shop", to=to), user=user)
        self.finish(DeploymentState.SUCCESSFUL)
        return admission

    def finish(self, state, **fields):
        revision = self.now.current_revision("shop")
        deployment = None if revision is None else self.now.deployments[revision.id]
        if deployment is not None and deployment.state is DeploymentState.RUNNING:
            self.apply(Put(object=replace(deployment, state=state, **fields), base=deployment.version))

    def history(self):
        """Return (number, source, state) for each revision, oldest first."""
        return [
            (revision.number, revision.options.source, self.now.deployments[revision.id].state)
            for revision in self.now.revisions_of("shop")
        ]

    def images(self):
        services = self.now.services_of_stack("shop").values()
        return {service.spec.name: service.spec.task_template.container.image for service in services}
