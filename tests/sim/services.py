"""Generates services from the table of service options, and converts them to API objects.

A service's *definition* is a flat dictionary that scripts store as JSON. Its keys are `TRAITS`, which stand
for Docker's own settings, and the label names of Shoal's options. A new option is generated automatically if
its syntax has sample values or its row lists its choices. The control API decides which options combine.
"""

import json
import zlib

from manager.controlapi.control import admit
from node_agent.docker_api.resources.extensions import parse_extension_labels
from shoal_common.api.commands import CreateService
from shoal_common.api.errors import ShoalError
from shoal_common.api.objects import Config, Network, Secret
from shoal_common.api.secret_references import ConfigReference, FileTarget, SecretReference
from shoal_common.api.services import service_options
from shoal_common.api.services.service_options import ValueSyntax
from shoal_common.api.services.stateful import replica_volume_name
from shoal_common.api.specs import (
    IPAM,
    SECOND,
    STACK_LABEL,
    BindOptions,
    ConfigSpec,
    ContainerSpec,
    DiscreteResource,
    EndpointSpec,
    GenericResource,
    GlobalJobMode,
    GlobalMode,
    HealthConfig,
    IPAMConfig,
    Limits,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    Placement,
    PortConfig,
    ReplicatedJobMode,
    ReplicatedMode,
    Reservations,
    Resources,
    RestartPolicy,
    SecretSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL
from shoal_common.api.storage.volume_replicas import FAILOVER_AFTER_LABEL, SYNC_INTERVAL_LABEL
from shoal_common.api.storage.volumes import STICKY_LABEL
from stack_specs.options.service_options import LABELS
from testkit.snapshots import new_cluster, snapshot_with
from tests.sim.engine import FAILING_COMMAND, JOB_COMMAND, PRIMARY_COMMAND, PRIMARY_PORT

DEFINITION_LABEL = "sim.definition"
STACK = "shop"
STACK_DEPENDENCIES = {
    "shop_db": (),
    "shop_api": ("shop_db",),
    "shop_web": ("shop_api", "shop_db"),
    "shop_mail": (),
}
"""Each service of the stack starts, and restarts, after these."""
SHARED_OBJECTS = (
    Network(id="ingress", spec=NetworkSpec(name="ingress", ingress=True)),
    Network(
        id="net",
        spec=NetworkSpec(
            name="net", attachable=True, ipam=IPAM(config=(IPAMConfig(subnet="172.20.0.0/24"),))
        ),
    ),
    Secret(id="token", spec=SecretSpec(name="token", data=b"0")),
    Secret(id="users", spec=SecretSpec(name="users", data=b"ann:password")),
    Secret(id="backup-keys", spec=SecretSpec(name="backup-keys", data=b"RESTIC_PASSWORD=password")),
    Config(id="settings", spec=ConfigSpec(name="settings", data=b"0")),
)
_REFERENCE_STATE = snapshot_with(new_cluster(id="cluster"), *SHARED_OBJECTS)

TRAITS = {
    "mode": ("global", "job", "global-job"),
    "volume": ("one", "one", "two", "per-slot"),
    "failover": ("1m", "1m", "1m", "2m", "2m", "8m"),
    "port": ("ingress", "host"),
    "network": (True,),
    "files": (True,),
    "healthcheck": (True,),
    "named-gpu": (True,),
    "one-per-node": (True,),
    "order": ("start-first",),
    "parallelism": (0, 2),
    "failure-action": ("rollback", "continue"),
    "grace": (1, 25),
}
DATABASE_DIRECTORY, FILES_DIRECTORY = "/var/lib/mysql", "/uploads"
FIXED_KEYS = ("mode", "volume", "sticky-paths")
"""Updates leave these unchanged."""

SAMPLES_BY_SYNTAX = {
    ValueSyntax.SWITCH: ("true",),
    ValueSyntax.COUNT: ("1", "2"),
    ValueSyntax.NUMBER: ("10000",),
    ValueSyntax.UNSIGNED: ("500",),
    ValueSyntax.SHARE: ("1", "50%"),
    ValueSyntax.PERCENTAGE: ("5%", "off"),
    ValueSyntax.SIZE: ("64m",),
    ValueSyntax.SWAP: ("256m",),
    ValueSyntax.SWAPPINESS: ("10",),
    ValueSyntax.DURATION: ("2s", "10s"),
    ValueSyntax.DURATION_OR_OFF: ("off", "10s"),
    ValueSyntax.CRON: ("*/10 * * * * *", "@every 20s", "off"),
    ValueSyntax.TIMES: ("* * * * *",),
    ValueSyntax.COMMAND: ("true",),
    ValueSyntax.FILES_IN_PLACE: ("true", "SIGHUP", "reload"),
    ValueSyntax.STEPS: (JOB_COMMAND,) * 5 + (FAILING_COMMAND,),
    ValueSyntax.PAIRS: ("size=1G",),
    ValueSyntax.DEPENDENCIES: ("{peer}", "{peer}:service_healthy"),
    ValueSyntax.DEVICES: ("/dev/kvm",),
    ValueSyntax.GPUS: ("1", "all"),
    ValueSyntax.ROUTES: ("app{number}.example.org=80",),
    ValueSyntax.DISK_WEIGHTS: ("/dev/sda:100",),
    ValueSyntax.DISK_BYTES: ("/dev/sda:1m",),
    ValueSyntax.DISK_OPERATIONS: ("/dev/sda:100",),
    ValueSyntax.TEST_COMMAND: ("is-ready",),
    ValueSyntax.TEST_HTTP: ("80/ready",),
    ValueSyntax.TEST_TCP: ("80",),
    ValueSyntax.AUTOSCALE: ("min=1,max=4,cpu=50%,up-after=5s,down-after=10s", "min=2,max=3,connections=50"),
    ValueSyntax.HEADERS: ("X-Frame-Options=DENY",),
    ValueSyntax.DESTINATIONS: ("none", "api.example.org:443,192.0.2.0/24"),
    ValueSyntax.NETWORKS: ("10.0.0.0/8",),
    ValueSyntax.ADDRESSES: ("{port}/tcp=127.0.0.1",),
}
SAMPLES_BY_LABEL = {
    "on-disconnect": ("stop", "stop", "stop", "keep"),
    "network-ip": ("net=172.20.0.{number}",),
    "keep-logs": ("1d", "off"),
    "secret-env": ("TOKEN=token",),
    "sticky-paths": ("/srv/shoal-sim/{name}",),
    "backup-keep": ("2",),
    "companion-of": ("{peer}",),
    "publish-primary": ("{port}",),
    "primary.cmd": (PRIMARY_COMMAND,),
    "primary.http": (f"{PRIMARY_PORT}/primary",),
    "primary.tcp": (str(PRIMARY_PORT),),
    "primary.host": ("example.org",),
    "readiness.host": ("example.org",),
    "schedule.timezone": ("Europe/Berlin",),
    "schedule.deadline": ("10s", "1h"),
    "web.auth": ("users",),
    "web.rate-limit": ("20/s", "off"),
    "web.log": ("all", "off"),
    "web.login": ("{peer}=80/auth",),
    "cgroup-parent": ("app.slice",),
    "cpuset-cpus": ("0",),
    "cpuset-mems": ("0",),
    "device-cgroup-rule": ("c 1:3 mr",),
    "domainname": ("example.org",),
    "mac-address": ("02:00:00:00:00:01",),
    "runtime": ("runc",),
    "security-opt": ("no-new-privileges",),
}
EXEMPT_OPTIONS = {
    "web.cert": "needs a certificate that is valid at the simulated date, and never affects tasks",
    "web-visit": "simulated nodes have no proxy to visit",
}
PREREQUISITES = {
    "failover": {"volume": "one"},
    "network-ip": {"network": True},
    "publish-on": {"port": "ingress"},
    "files-in-place": {"files": True},
    "secret-env": {"files": True},
    "update-promote-after": {"update-canary": "1"},
    "volume-move-cmd": {"volume": "one"},
    "backup-schedule": {"volume": "one"},
    "backup-keep": {"volume": "one"},
    "backup-cmd": {"volume": "one", "restore-cmd": "true"},
    "restore-cmd": {"volume": "one", "backup-cmd": "true"},
    "ordered-start": {"stateful": "true"},
    "publish-primary": {"port": "ingress", "primary.tcp": str(PRIMARY_PORT)},
    "primary": {"primary.http": f"{PRIMARY_PORT}/primary"},
    "readiness": {"readiness.http": "80/ready"},
    "schedule": {"mode": "job", "schedule": "@every 20s"},
    "web": {"web": "app{number}.example.org=80"},
}
"""Settings without which a key, or the suboptions of an option, would be rejected or have no effect."""


def get_samples(key):
    """Return the values to generate for a trait or option; empty if there are none."""
    if key in TRAITS or key in SAMPLES_BY_LABEL:
        return TRAITS.get(key) or SAMPLES_BY_LABEL[key]
    name, *suboption = LABELS[key]
    rows = (
        service_options.SUBOPTIONS[name]
        if suboption
        else (*service_options.OPTIONS, *service_options.RUN_OPTIONS)
    )
    [row] = [row for row in rows if row.name == (suboption or [name])[0]]
    if row.syntax is ValueSyntax.TEXT and row.complete not in ("", "service", "secret", "network"):
        return tuple(row.complete.split("|"))
    return SAMPLES_BY_SYNTAX.get(row.syntax, ())


KEYS = tuple(key for key in (*TRAITS, *LABELS) if get_samples(key))


def add_setting(name, definition, key, rng, peers):
    """Return the definition with a random value for the key, or unchanged if the control API would reject it."""
    value = rng.choice(get_samples(key))
    if "{peer}" in str(value):
        if not peers:
            return definition
        value = value.replace("{peer}", rng.choice(peers))
    required = PREREQUISITES.get(key) or PREREQUISITES.get(key.partition(".")[0], {})
    candidates = ({**required, **definition, key: value}, {**definition, key: value})
    return next((candidate for candidate in candidates if is_valid(name, candidate)), definition)


def is_valid(name, definition):
    try:
        spec, extensions = build_service(name, definition)
        command = CreateService(id="new", spec=spec, extensions=extensions)
        admit(_REFERENCE_STATE, command)
    except ShoalError:
        return False
    return True


def get_definition(service):
    return json.loads(service.spec.labels[DEFINITION_LABEL])


def list_volumes(name, definition):
    """Return the names of the volumes that the service's replicas use."""
    return [
        replica_volume_name(mount.source, slot)
        if "stateful" in definition and "{{" not in mount.source
        else mount.source.replace("{{.Task.Slot}}", str(slot))
        for mount in _build_mounts(name, definition)
        for slot in range(1, max(1, definition["replicas"]) + 1)
    ]


def build_service(name, definition):
    """Return the spec and the extensions. Raises InvalidArgument."""
    get, number = definition.get, 100 + zlib.crc32(name.encode()) % 100
    port = 9000 if get("port") == "host" else 8000 + number  # services compete for the host port
    options = {
        key: value.format(name=name, number=number, port=port)
        for key, value in definition.items()
        if key in LABELS
    }
    labels = {DEFINITION_LABEL: json.dumps(definition, sort_keys=True)}
    if get("opt-out") == "service":
        labels[STICKY_LABEL] = "false"
    if name in STACK_DEPENDENCIES:
        dependencies = ",".join(STACK_DEPENDENCIES[name])
        labels |= {STACK_LABEL: STACK, RESTARTS_AFTER_LABEL: dependencies.replace(f"{STACK}_", "")}
        options |= {"depends-on": dependencies}
    is_job = "job" in get("mode", "")
    container = ContainerSpec(
        image=f"localhost/{definition['image']}",
        args=(JOB_COMMAND,) if is_job else (),
        mounts=_build_mounts(name, definition),
        stop_grace_period=get("grace", 3) * SECOND,
        healthcheck=HealthConfig(test=("CMD", "true")) if get("healthcheck") else None,
        secrets=(SecretReference(secret_id="token", secret_name="token", file=FileTarget(name="token")),)
        if get("files")
        else (),
        configs=(
            ConfigReference(config_id="settings", config_name="settings", file=FileTarget(name="/settings")),
        )
        if get("files")
        else (),
    )
    gpu = GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu", value=1))
    update = UpdateConfig(
        parallelism=get("parallelism", 1),
        monitor=2 * SECOND,
        failure_action=get("failure-action", "pause"),
        order=get("order", "stop-first"),
    )
    ports = [PortConfig(protocol="tcp", target_port=80, published_port=port, publish_mode=get("port"))]
    spec = ServiceSpec(
        name=name,
        labels=labels,
        mode=_build_mode(get("mode"), definition["replicas"]),
        task_template=TaskSpec(
            container_spec=container,
            networks=(NetworkAttachmentConfig(target="net"),) if get("network") else (),
            restart_policy=RestartPolicy(condition="on-failure" if is_job else "any", delay=SECOND),
            resources=Resources(
                limits=Limits(memory_bytes=128 << 20),
                reservations=Reservations(generic_resources=(gpu,)) if get("named-gpu") else None,
            ),
            placement=Placement(max_replicas=1) if get("one-per-node") else None,
        ),
        update_config=None if is_job else update,
        endpoint_spec=EndpointSpec(ports=tuple(ports)) if get("port") else None,
    )
    return spec, parse_extension_labels(options)


def _build_mode(mode, replicas):
    match mode:
        case "global":
            return ServiceMode(global_=GlobalMode())
        case "global-job":
            return ServiceMode(global_job=GlobalJobMode())
        case "job":
            return ServiceMode(
                replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=replicas or 1)
            )
    return ServiceMode(replicated=ReplicatedMode(replicas=replicas))


def is_unlabeled(mount):
    """Return True if no label makes the mount's volume sticky."""
    return mount.target in (DATABASE_DIRECTORY, FILES_DIRECTORY)


def _build_mounts(name, definition):
    """Global services have no mounts.

    Only the themes `pins` and `copies`, and saved scripts, define the unlabeled `database` and `files-volume`.
    The latter can name the service whose volume it is. `opt-out` puts a label on the `service` or its `mount`.
    """
    options = VolumeOptions(labels={STICKY_LABEL: "false"}) if definition.get("opt-out") == "mount" else None
    if "database" in definition:
        source = f"{name}-slot{{{{.Task.Slot}}}}" if definition["database"] == "per-slot" else f"{name}-data"
        return (Mount(type="volume", source=source, target=DATABASE_DIRECTORY, volume_options=options),)
    if owner := definition.get("files-volume"):
        source = f"{name if owner is True else owner}-data"
        return (Mount(type="volume", source=source, target=FILES_DIRECTORY, volume_options=options),)
    if "global" in definition.get("mode", ""):
        return ()
    labels = {} if "stateful" in definition else {STICKY_LABEL: "true"}
    if "failover" in definition:
        labels |= {SYNC_INTERVAL_LABEL: "1m", FAILOVER_AFTER_LABEL: definition["failover"]}
    suffixes = {"one": ["data"], "two": ["data", "wal"], "per-slot": ["slot{{.Task.Slot}}"]}
    mounts = [
        Mount(
            type="volume",
            source=f"{name}-{suffix}",
            target=f"/{suffix[:3]}",
            volume_options=VolumeOptions(labels=labels),
        )
        for suffix in suffixes.get(definition.get("volume"), ())
    ]
    if "sticky-paths" in definition:
        path = definition["sticky-paths"].format(name=name)
        mounts.append(
            Mount(type="bind", source=path, target="/srv", bind_options=BindOptions(create_mountpoint=True))
        )
    return tuple(mounts)
