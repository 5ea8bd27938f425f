"""Flags of `run` and `create` and the request fields they map to.

`shoal.cli.containers.create_request` handles flags that have no direct mapping.
"""

from collections.abc import Mapping

from shoal.client.flags.attachments import MOUNT
from shoal.client.flags.devices import BYTE_RATE, DEVICE, GPUS, OPERATION_RATE, RESTART, STREAM, WEIGHT
from shoal.client.flags.endpoints import ATTACHMENT
from shoal.client.flags.key_values import (
    ADDRESSES,
    DISABLE_CONTENT_TRUST,
    DNS_SEARCH,
    ENV,
    EXTRA_HOSTS,
    LABELS,
    ULIMIT,
)
from shoal.client.flags.parser import (
    BYTES,
    DECIMAL,
    INT,
    LIST,
    MAP,
    POSITIVE_DURATION,
    SECONDS,
    SWAP_BYTES,
    SWITCH,
    TEXT,
    UINT,
    Flag,
)
from shoal.client.flags.port_bindings import EXPOSE, PUBLISH

# -- directly mapped flags -----------------------------------------------------------------------------------
FIELD_PATHS: Mapping[Flag, str] = {
    Flag("domainname", TEXT, "Container domain name"): "Domainname",
    Flag("hostname", TEXT, "Container hostname", short="h"): "Hostname",
    Flag("stop-signal", TEXT, "Signal used to stop the container"): "StopSignal",
    Flag("stop-timeout", SECONDS, "Time to wait for the container to stop before killing it"): "StopTimeout",
    Flag("tty", SWITCH, "Allocate a TTY", short="t"): "Tty",
    Flag("user", TEXT, "User to run as (NAME|UID[:GROUP|GID])", short="u"): "User",
    Flag("workdir", TEXT, "Container working directory", short="w"): "WorkingDir",
    Flag("add-host", EXTRA_HOSTS, "Additional /etc/hosts entries (HOST:IP)"): "HostConfig.ExtraHosts",
    Flag("blkio-weight", UINT, "Relative block I/O weight (10 to 1000)"): "HostConfig.BlkioWeight",
    Flag(
        "blkio-weight-device", WEIGHT, "Relative block I/O weight for a device (DEVICE:WEIGHT)"
    ): "HostConfig.BlkioWeightDevice",
    Flag("cgroup-parent", TEXT, "Parent cgroup"): "HostConfig.CgroupParent",
    Flag(
        "cgroupns", TEXT, "Cgroup namespace: host or private", complete="host|private"
    ): "HostConfig.CgroupnsMode",
    Flag("cidfile", TEXT, "Output file for the container ID", complete="file"): "HostConfig.ContainerIDFile",
    Flag("cpu-period", INT, "CPU CFS period, in microseconds"): "HostConfig.CpuPeriod",
    Flag("cpu-quota", INT, "CPU CFS quota, in microseconds per period"): "HostConfig.CpuQuota",
    Flag(
        "cpu-rt-period", INT, "Real-time scheduling period, in microseconds"
    ): "HostConfig.CpuRealtimePeriod",
    Flag(
        "cpu-rt-runtime", INT, "Real-time scheduling runtime, in microseconds per period"
    ): "HostConfig.CpuRealtimeRuntime",
    Flag("cpu-shares", INT, "Relative CPU weight (the baseline is 1024)", short="c"): "HostConfig.CpuShares",
    Flag("cpus", DECIMAL, "CPU limit"): "HostConfig.NanoCpus",
    Flag("cpuset-cpus", TEXT, "Allowed CPUs (e.g. 0-3 or 0,1)"): "HostConfig.CpusetCpus",
    Flag("cpuset-mems", TEXT, "Allowed NUMA memory nodes (e.g. 0-3 or 0,1)"): "HostConfig.CpusetMems",
    Flag(
        "device-cgroup-rule", LIST, "Additional rules for the device cgroup allowlist"
    ): "HostConfig.DeviceCgroupRules",
    Flag(
        "device-read-bps", BYTE_RATE, "Device read limit, in bytes per second (DEVICE:BYTES)"
    ): "HostConfig.BlkioDeviceReadBps",
    Flag(
        "device-read-iops",
        OPERATION_RATE,
        "Device read limit, in operations per second (DEVICE:NUMBER)",
    ): "HostConfig.BlkioDeviceReadIOps",
    Flag(
        "device-write-bps", BYTE_RATE, "Device write limit, in bytes per second (DEVICE:BYTES)"
    ): "HostConfig.BlkioDeviceWriteBps",
    Flag(
        "device-write-iops",
        OPERATION_RATE,
        "Device write limit, in operations per second (DEVICE:NUMBER)",
    ): "HostConfig.BlkioDeviceWriteIOps",
    Flag("dns", ADDRESSES, "Custom DNS servers"): "HostConfig.Dns",
    Flag("dns-option", LIST, "DNS resolver options"): "HostConfig.DnsOptions",
    Flag("dns-search", DNS_SEARCH, "DNS search domains"): "HostConfig.DnsSearch",
    Flag("group-add", LIST, "Supplementary groups for the container user"): "HostConfig.GroupAdd",
    Flag(
        "init", SWITCH, "Run an init process as PID 1 to forward signals and reap zombies"
    ): "HostConfig.Init",
    Flag("ipc", TEXT, "IPC namespace: private, shareable, host or container:NAME"): "HostConfig.IpcMode",
    Flag("isolation", TEXT, "Isolation mode (Windows)"): "HostConfig.Isolation",
    Flag("memory", BYTES, "Memory limit", short="m"): "HostConfig.Memory",
    Flag(
        "memory-reservation", BYTES, "Soft memory limit, enforced under host memory pressure"
    ): "HostConfig.MemoryReservation",
    Flag("memory-swappiness", INT, "Memory swappiness (0 to 100)"): "HostConfig.MemorySwappiness",
    Flag("mount", MOUNT, "Filesystem mounts (e.g. type=bind,source=...,target=...)"): "HostConfig.Mounts",
    Flag("oom-kill-disable", SWITCH, "Exempt the container from the OOM killer"): "HostConfig.OomKillDisable",
    Flag("oom-score-adj", INT, "OOM score adjustment (-1000 to 1000)"): "HostConfig.OomScoreAdj",
    Flag("pid", TEXT, "PID namespace: host or container:NAME"): "HostConfig.PidMode",
    Flag("pids-limit", INT, "Maximum number of processes (-1 for unlimited)"): "HostConfig.PidsLimit",
    Flag("privileged", SWITCH, "Grant all capabilities and access to all devices"): "HostConfig.Privileged",
    Flag(
        "publish-all", SWITCH, "Publish each exposed port on a random host port", short="P"
    ): "HostConfig.PublishAllPorts",
    Flag("read-only", SWITCH, "Make the root filesystem read-only"): "HostConfig.ReadonlyRootfs",
    Flag("rm", SWITCH, "Remove the container and its anonymous volumes on exit"): "HostConfig.AutoRemove",
    Flag("runtime", TEXT, "OCI runtime"): "HostConfig.Runtime",
    Flag("shm-size", BYTES, "Size of /dev/shm"): "HostConfig.ShmSize",
    Flag("userns", TEXT, "User namespace: host"): "HostConfig.UsernsMode",
    Flag("uts", TEXT, "UTS namespace: host"): "HostConfig.UTSMode",
    Flag("volume-driver", TEXT, "Volume driver"): "HostConfig.VolumeDriver",
    Flag("volumes-from", LIST, "Containers to mount volumes from"): "HostConfig.VolumesFrom",
}
"""Maps flags that need no conversion to their field path in the request."""

# -- map flags -----------------------------------------------------------------------------------------------
MAP_FIELD_PATHS: Mapping[Flag, str] = {
    Flag("annotation", MAP, "OCI runtime annotations (KEY=VALUE)"): "HostConfig.Annotations",
    Flag("storage-opt", LIST, "Storage driver options"): "HostConfig.StorageOpt",
    Flag("sysctl", MAP, "Kernel parameters"): "HostConfig.Sysctls",
}
"""Repeatable KEY=VALUE flags, each collected into a map field."""

# -- flags with custom handling ------------------------------------------------------------------------------
OTHER_FLAGS = (
    Flag(
        "attach",
        STREAM,
        "Streams to attach to: stdin, stdout or stderr",
        short="a",
        complete="stdin|stdout|stderr",
    ),
    Flag("cap-add", LIST, "Linux capabilities to add"),
    Flag("cap-drop", LIST, "Linux capabilities to drop"),
    DISABLE_CONTENT_TRUST,
    Flag("device", DEVICE, "Host devices to add (HOST[:CONTAINER][:PERMISSIONS])"),
    Flag("entrypoint", TEXT, "Override the image's ENTRYPOINT"),
    Flag("env", ENV, "Environment variables", short="e"),
    Flag("env-file", LIST, "Files to read environment variables from", complete="file"),
    Flag("expose", EXPOSE, "Ports or port ranges to expose"),
    Flag("gpus", GPUS, "GPUs to add: all, a count, or device=ID"),
    Flag("health-cmd", TEXT, "Health check command"),
    Flag("health-interval", POSITIVE_DURATION, "Health check interval (ms|s|m|h)"),
    Flag("health-retries", INT, "Consecutive failed checks before the container is marked unhealthy"),
    Flag(
        "health-start-interval", POSITIVE_DURATION, "Health check interval during the start period (ms|s|m|h)"
    ),
    Flag(
        "health-start-period",
        POSITIVE_DURATION,
        "Startup grace period during which failed checks are not counted (ms|s|m|h)",
    ),
    Flag("health-timeout", POSITIVE_DURATION, "Health check timeout (ms|s|m|h)"),
    Flag("interactive", SWITCH, "Keep stdin open", short="i"),
    Flag("ip", TEXT, "IPv4 address (e.g. 172.30.100.104)"),
    Flag("ip6", TEXT, "IPv6 address (e.g. 2001:db8::33)"),
    Flag("label", LABELS, "Container labels", short="l"),
    Flag("label-file", LIST, "Files to read labels from (one KEY=VALUE per line)", complete="file"),
    Flag("link", LIST, "Containers to link to", complete="container"),
    Flag("link-local-ip", ADDRESSES, "Link-local addresses"),
    Flag("log-driver", TEXT, "Logging driver"),
    Flag("log-opt", LIST, "Log driver options"),
    Flag("mac-address", TEXT, "MAC address (e.g. 92:d0:c6:0a:29:33)"),
    Flag("memory-swap", SWAP_BYTES, "Combined memory and swap limit (-1 for unlimited)"),
    Flag("name", TEXT, "Container name"),
    Flag("network", ATTACHMENT, "Networks to attach to (NAME or name=NAME,ip=...)", complete="network"),
    # Legacy names that the Docker CLI still accepts.
    Flag("net", ATTACHMENT, "Alias for --network", hidden=True),
    Flag("network-alias", LIST, "Network aliases for the container"),
    Flag("net-alias", LIST, "Alias for --network-alias", hidden=True),
    Flag("no-healthcheck", SWITCH, "Disable the image's health check"),
    Flag(
        "platform",
        TEXT,
        "Image platform, on multi-platform engines (e.g. linux/arm64)",
        env_var="DOCKER_DEFAULT_PLATFORM",
    ),
    Flag("publish", PUBLISH, "Ports to publish ([[ADDRESS:]HOST:]CONTAINER[/PROTOCOL])", short="p"),
    Flag(
        "pull",
        TEXT,
        "Image pull policy: always, missing or never",
        default='"missing"',
        complete="always|missing|never",
    ),
    Flag("quiet", SWITCH, "Hide pull progress", short="q"),
    Flag(
        "restart",
        RESTART,
        "Restart policy: no, always, unless-stopped or on-failure[:MAX_RETRIES]",
        default='"no"',
    ),
    Flag("security-opt", LIST, "Security options (e.g. no-new-privileges or seccomp=FILE)"),
    Flag("tmpfs", LIST, "Tmpfs mounts (PATH[:OPTIONS])"),
    Flag("ulimit", ULIMIT, "Process resource limits (NAME=SOFT[:HARD])"),
    Flag("volume", LIST, "Volumes and bind mounts ([SOURCE:]TARGET[:OPTIONS])", short="v"),
)
"""Flags handled individually by `build_create_request`."""

# -- per-command flag sets -----------------------------------------------------------------------------------
CREATE = (*FIELD_PATHS, *MAP_FIELD_PATHS, *OTHER_FLAGS)
RUN = (
    *CREATE,
    Flag("detach", SWITCH, "Run the container in the background and print its ID", short="d"),
    Flag(
        "detach-keys",
        TEXT,
        "Key sequence for detaching from the container",
        default='"ctrl-p,ctrl-q"',
        config_key="detachKeys",
    ),
    Flag("sig-proxy", SWITCH, "Forward signals to the container", default="true"),
)
