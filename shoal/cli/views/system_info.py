"""Output of `info` and `system df -v`, in the same format as the Docker CLI."""

from collections.abc import Mapping, Sequence
from datetime import datetime
lazy from datetime import timedelta

from shoal.cli.formatting import render
from shoal.cli.formatting.columns import format_unix_time_ago
from shoal.cli.formatting.render import format_table, truncate
from shoal.client.connection.client import Json
from shoal.client.util import humanize
from shoal.client.util.names import short_id
from shoal_common.api.cluster_settings import LABELS
from shoal_common.text.humanize import humanize_duration
from shoal_common.version import VERSION


# -- `info` --------------------------------------------------------------------------------------------------
def format_system_info(info: Json) -> str:
    """Format the output of `info`."""
    lines = ["Client:", f" Version:    {VERSION}", "", "Server:"]
    lines.append(f" Containers: {info.get('Containers', 0)}")
    for title in ("Running", "Paused", "Stopped"):
        lines.append(f"  {title}: {info.get(f'Containers{title}', 0)}")
    lines += _format_optional_fields(
        info, {"Images": "Images", "Server Version": "ServerVersion", "Storage Driver": "Driver"}
    )
    lines += [f"  {name}: {value}" for name, value in info.get("DriverStatus") or ()]
    lines += _format_optional_fields(
        info,
        {
            "Logging Driver": "LoggingDriver",
            "Cgroup Driver": "CgroupDriver",
            "Cgroup Version": "CgroupVersion",
        },
    )
    lines.append(" Plugins:")
    plugins = info.get("Plugins") or {}
    for kind in ("Volume", "Network", "Log"):
        if names := plugins.get(kind):
            lines.append(f"  {kind}: {' '.join(names)}")
    lines += _format_swarm(info.get("Swarm") or {})
    if runtimes := info.get("Runtimes"):
        lines.append(f" Runtimes: {' '.join(sorted(runtimes))}")
    lines += _format_optional_fields(info, {"Default Runtime": "DefaultRuntime", "Init Binary": "InitBinary"})
    # The engine identifies runtime component versions by commit ID.
    for title, field in (("containerd", "ContainerdCommit"), ("runc", "RuncCommit"), ("init", "InitCommit")):
        if commit := (info.get(field) or {}).get("ID"):
            lines.append(f" {title} version: {commit}")
    lines += _format_security_options(info.get("SecurityOptions") or ())
    lines += _format_optional_fields(
        info,
        {
            "Kernel Version": "KernelVersion",
            "Operating System": "OperatingSystem",
            "OSType": "OSType",
            "Architecture": "Architecture",
            "CPUs": "NCPU",
        },
    )
    lines.append(f" Total Memory: {humanize.format_binary_size(info.get('MemTotal') or 0)}")
    lines += _format_optional_fields(info, {"Name": "Name", "ID": "ID", "Docker Root Dir": "DockerRootDir"})
    lines.append(f" Debug Mode: {_format_bool(info.get('Debug'))}")
    lines.append(f" Experimental: {_format_bool(info.get('ExperimentalBuild'))}")
    if labels := info.get("Labels"):
        lines += [" Labels:", *(f"  {label}" for label in labels)]
    if insecure := (info.get("RegistryConfig") or {}).get("InsecureRegistryCIDRs"):
        lines += [" Insecure Registries:", *(f"  {cidr}" for cidr in insecure)]
    lines.append(f" Live Restore Enabled: {_format_bool(info.get('LiveRestoreEnabled'))}")
    return render.format_page([*lines, ""])


def _format_optional_fields(info: Json, fields: Mapping[str, str]) -> list[str]:
    """Return a line for each field that the daemon reports. Engines differ widely in which they set.

    `fields` maps line titles to API field names.
    """
    lines = []
    for title, field in fields.items():
        if info.get(field) not in (None, ""):
            lines.append(f" {title}: {info[field]}")
    return lines


def _format_bool(value: object) -> str:
    """Format a value as Go's `true` or `false`. A missing field is false."""
    return "true" if value else "false"


def _format_swarm(swarm: Json) -> list[str]:
    """Format the Swarm section. Managers report more fields than workers, and locked nodes report only their
    state.
    """
    lines = [f" Swarm: {swarm.get('LocalNodeState') or 'inactive'}"]
    if swarm.get("LocalNodeState") in {None, "", "inactive", "locked"}:
        return lines
    lines.append(f"  NodeID: {swarm.get('NodeID', '')}")
    if swarm.get("Error"):
        lines.append(f"  Error: {swarm['Error']}")
    lines.append(f"  Is Manager: {_format_bool(swarm.get('ControlAvailable'))}")
    cluster = swarm.get("Cluster") or {}
    if swarm.get("ControlAvailable") and cluster:
        lines += [
            f"  ClusterID: {cluster.get('ID', '')}",
            f"  Managers: {swarm.get('Managers', 0)}",
            f"  Nodes: {swarm.get('Nodes', 0)}",
        ]
        lines += _format_cluster_settings(cluster)
    lines.append(f"  Node Address: {swarm.get('NodeAddr', '')}")
    if managers := swarm.get("RemoteManagers"):
        addresses = sorted(str(manager.get("Addr", "")) for manager in managers)
        lines += ["  Manager Addresses:", *(f"   {address}" for address in addresses)]
    return lines


def _format_cluster_settings(cluster: Json) -> list[str]:
    spec = cluster.get("Spec") or {}
    raft, ca = spec.get("Raft") or {}, spec.get("CAConfig") or {}
    task_history = (spec.get("Orchestration") or {}).get("TaskHistoryRetentionLimit", 5)
    heartbeat = (spec.get("Dispatcher") or {}).get("HeartbeatPeriod") or 0
    lines = []
    if pools := cluster.get("DefaultAddrPool"):
        lines += [
            f"  Default Address Pool: {' '.join(pools)}",
            f"  SubnetSize: {cluster.get('SubnetSize', 24)}",
        ]
    lines += [
        # 0 means the default port.
        f"  Data Path Port: {cluster.get('DataPathPort') or 4789}",
        "  Orchestration:",
        f"   Task History Retention Limit: {task_history}",
        "  Raft:",
        f"   Snapshot Interval: {raft.get('SnapshotInterval', 0)}",
        f"   Number of Old Snapshots to Retain: {raft.get('KeepOldSnapshots') or 0}",
        f"   Heartbeat Tick: {raft.get('HeartbeatTick', 0)}",
        f"   Election Tick: {raft.get('ElectionTick', 0)}",
        "  Dispatcher:",
        f"   Heartbeat Period: {_humanize_nanoseconds(heartbeat)}",
        "  CA Configuration:",
        f"   Expiry Duration: {_humanize_nanoseconds(ca.get('NodeCertExpiry') or 0)}",
        f"   Force Rotate: {ca.get('ForceRotate') or 0}",
    ]
    if external := ca.get("ExternalCAs"):
        lines.append("   External CAs:")
        lines += [f"     {server.get('Protocol', '')}: {server.get('URL', '')}" for server in external]
    # HTTP ingress is specific to Shoal, so the Docker CLI has no equivalent lines.
    lines += _format_acme_settings(spec.get("Labels") or {})
    if console := (spec.get("Labels") or {}).get(LABELS["console"]):
        lines.append(f"  Console: {console}")
    autolock = (spec.get("EncryptionConfig") or {}).get("AutoLockManagers")
    lines.append(f"  Autolock Managers: {_format_bool(autolock)}")
    lines.append(f"  Root Rotation In Progress: {_format_bool(cluster.get('RootRotationInProgress'))}")
    return lines


def _format_acme_settings(labels: Mapping[str, str]) -> list[str]:
    """Format the ACME settings for HTTP ingress certificates."""
    account = labels.get(LABELS["acme-email"])
    if not account:
        return []
    server = labels.get(LABELS["acme-server"]) or "Let's Encrypt"
    lines = ["  Host Name Certificates:", f"   Account: {account}", f"   CA: {server}"]
    if dns := labels.get(LABELS["acme-dns"]):
        lines.append(f"   DNS: {dns}")
    return lines


def _humanize_nanoseconds(nanoseconds: int) -> str:
    """Format a duration in human-readable form, such as "3 months"."""
    return humanize_duration(timedelta(microseconds=nanoseconds // 1000))


def _format_security_options(options: Sequence[str]) -> list[str]:
    """Format the security options.

    Each option is one string in the API. For example, name=seccomp,profile=builtin becomes two lines.
    """
    lines = []
    for option in options:
        attributes = dict(pair.partition("=")[::2] for pair in option.split(","))
        # Older engines send only the name.
        lines.append(f"  {attributes.pop('name', option)}")
        lines += [f"   {key.capitalize()}: {value}" for key, value in attributes.items()]
    return [" Security Options:", *lines] if lines else []


# -- `system df -v` ------------------------------------------------------------------------------------------
def format_disk_usage(usage: Json, *, now: datetime) -> str:
    """Format the output of `system df -v`."""
    images = [
        ["REPOSITORY", "TAG", "IMAGE ID", "CREATED", "SIZE", "SHARED SIZE", "UNIQUE SIZE", "CONTAINERS"]
    ]
    for image in usage.get("Images") or ():
        images += _build_image_rows(image, now)
    containers = [["CONTAINER ID", "IMAGE", "COMMAND", "LOCAL VOLUMES", "SIZE", "CREATED", "STATUS", "NAMES"]]
    for container in usage.get("Containers") or ():
        containers.append(_build_container_row(container, now))
    volumes = [["VOLUME NAME", "LINKS", "SIZE"]]
    for volume in usage.get("Volumes") or ():
        volumes.append(_build_volume_row(volume))
    cache = sum(record.get("Size", 0) for record in usage.get("BuildCache") or ())
    return (
        f"Images space usage:\n\n{format_table(images)}\nContainers space usage:\n\n"
        f"{format_table(containers)}\nLocal Volumes space usage:\n\n{format_table(volumes)}\nBuild cache "
        f"usage: {humanize.format_decimal_size(cache)}\n"
    )


def _build_image_rows(image: Json, now: datetime) -> list[list[str]]:
    """Return one row per image tag. SHARED SIZE counts layers that other images also use."""
    # -1 means that the engine did not calculate the size.
    size, shared = image.get("Size", 0), max(image.get("SharedSize", 0), 0)
    columns = [
        short_id(image["Id"]),
        format_unix_time_ago(image.get("Created", 0), now=now),
        humanize.format_decimal_size(size),
        humanize.format_decimal_size(shared),
        humanize.format_decimal_size(size - shared),
        str(max(image.get("Containers", 0), 0)),
    ]
    rows = []
    for name in _get_unique_tags(image) or ["<none>:<none>"]:
        repository, _, tag = name.rpartition(":")
        rows.append([repository, tag, *columns])
    return rows


def _get_unique_tags(image: Json) -> list[str]:
    """Return the image's distinct tags.

    The containerd image store also lists `name:1@sha256:...` and `name@sha256:...`.
    """
    names = [name.partition("@")[0] for name in image.get("RepoTags") or ()]
    return [name for name in dict.fromkeys(names) if ":" in name.rpartition("/")[2]]


def _build_container_row(container: Json, now: datetime) -> list[str]:
    local_volumes = [mount for mount in container.get("Mounts") or () if mount.get("Driver") == "local"]
    return [
        short_id(container["Id"]),
        str(container.get("Image", "")),
        f'"{truncate(container.get("Command", ""), 20)}"',
        str(len(local_volumes)),
        humanize.format_decimal_size(container.get("SizeRw") or 0),
        format_unix_time_ago(container.get("Created", 0), now=now),
        str(container.get("Status", "")),
        ",".join(name.lstrip("/") for name in container.get("Names") or ()),
    ]


def _build_volume_row(volume: Json) -> list[str]:
    usage = volume.get("UsageData") or {}
    size = humanize.format_decimal_size(max(usage.get("Size", 0), 0))
    return [volume["Name"], str(usage.get("RefCount", 0)), size]
