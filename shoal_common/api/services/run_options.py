"""`docker run` options that Docker's service spec lacks.

Fields are named after the flags, and use the container's `HostConfig` names in JSON.
"""

from msgspec import field

from shoal_common.api.specs import Labels
from shoal_common.api.values import Value


class DeviceWeight(Value, frozen=True, kw_only=True):
    path: str = ""
    weight: int = 0


class DeviceRate(Value, frozen=True, kw_only=True):
    """A device rate limit, in bytes or operations per second."""

    path: str = ""
    rate: int = 0


class RunOptions(Value, frozen=True, kw_only=True):
    """Per-container run options. Unset fields use the engine's defaults."""

    privileged: bool = False
    security_opt: tuple[str, ...] = ()
    """Seccomp profiles are inlined as JSON."""
    runtime: str = ""
    annotation: Labels = field(default={}, name="Annotations")

    pid: str = field(default="", name="PidMode")
    ipc: str = field(default="", name="IpcMode")
    uts: str = field(default="", name="UTSMode")
    userns: str = field(default="", name="UsernsMode")
    cgroupns: str = field(default="", name="CgroupnsMode")
    cgroup_parent: str = ""

    shm_size: int = 0
    memory_reservation: int = 0
    memory_swap: int | None = field(default=None, name="SwapBytes")
    """Swap in addition to memory, as in `docker service create` in Docker 29; -1 for unlimited.

    In contrast, `docker run` takes the sum of memory and swap.
    """
    memory_swappiness: int | None = None
    oom_kill_disable: bool = False

    # Docker spells these fields `Cpu`, but uses `CPU` in service specs.
    cpu_shares: int = field(default=0, name="CpuShares")
    cpu_period: int = field(default=0, name="CpuPeriod")
    cpu_quota: int = field(default=0, name="CpuQuota")
    cpu_rt_period: int = field(default=0, name="CpuRealtimePeriod")
    cpu_rt_runtime: int = field(default=0, name="CpuRealtimeRuntime")
    cpuset_cpus: str = field(default="", name="CpusetCpus")
    cpuset_mems: str = ""

    storage_opt: Labels = {}
    device_cgroup_rule: tuple[str, ...] = field(default=(), name="DeviceCgroupRules")
    blkio_weight: int = 0
    blkio_weight_device: tuple[DeviceWeight, ...] = ()
    device_read_bps: tuple[DeviceRate, ...] = field(default=(), name="BlkioDeviceReadBps")
    device_write_bps: tuple[DeviceRate, ...] = field(default=(), name="BlkioDeviceWriteBps")
    device_read_iops: tuple[DeviceRate, ...] = field(default=(), name="BlkioDeviceReadIOps")
    device_write_iops: tuple[DeviceRate, ...] = field(default=(), name="BlkioDeviceWriteIOps")

    domainname: str = ""
    mac_address: str = ""
