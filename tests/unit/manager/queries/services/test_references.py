"""References that block a rollback: removed objects, and ports that another service now uses."""

from manager.queries.services.references import find_unusable_references
from manager.store.snapshot import EMPTY_SNAPSHOT
from shoal_common.api.changes import Put
from shoal_common.api.objects import Config, Network, Secret, Service
from shoal_common.api.secret_references import ConfigReference, SecretReference
from shoal_common.api.specs import (
    ConfigSpec,
    ContainerSpec,
    EndpointSpec,
    NetworkAttachmentConfig,
    NetworkSpec,
    PortConfig,
    SecretSpec,
    ServiceSpec,
    TaskSpec,
)
from testkit.snapshots import apply_changes

PORTS = (PortConfig(protocol="tcp", target_port=80, published_port=8080, publish_mode="ingress"),)
SPEC = ServiceSpec(
    name="web",
    task_template=TaskSpec(
        container_spec=ContainerSpec(
            secrets=(SecretReference(secret_id="x1", secret_name="pw"),),
            configs=(ConfigReference(config_id="c1", config_name="conf"),),
        ),
        networks=(NetworkAttachmentConfig(target="n1"), NetworkAttachmentConfig(target="host")),
    ),
    endpoint_spec=EndpointSpec(ports=PORTS),
)


def test_spec_with_existing_objects_has_no_unusable_references() -> None:
    snapshot = apply_changes(
        EMPTY_SNAPSHOT,
        Put(object=Secret(id="x1", spec=SecretSpec(name="pw"))),
        Put(object=Config(id="c1", spec=ConfigSpec(name="conf"))),
        Put(object=Network(id="n1", spec=NetworkSpec(name="front"))),
        Put(object=Service(id="s1", spec=SPEC)),
    )
    assert list(find_unusable_references(snapshot, "s1", SPEC)) == []


def test_removed_objects_and_taken_ports_are_reported() -> None:
    snapshot = apply_changes(
        EMPTY_SNAPSHOT,
        Put(object=Service(id="s2", spec=ServiceSpec(name="api", endpoint_spec=EndpointSpec(ports=PORTS)))),
    )
    assert list(find_unusable_references(snapshot, "s1", SPEC)) == [
        "secret pw was removed",
        "config conf was removed",
        "network n1 was removed",
        "port 8080 is in use by service api",
    ]
