"""Cgroup resource limits for the OCI spec: memory, CPU, PIDs, block I/O and devices.

Unset values are omitted so that the kernel defaults apply. As in Docker, limits that the kernel does not
support are ignored.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from shoal_common.api.services.run_options import DeviceRate, RunOptions
from shoal_common.api.specs import Limits
from worker.engines.containerd.bundle.context import ALL_DEVICES, BundleContext, DeviceNode
from worker.interfaces import ContainerPlan, EngineError

Json = dict[str, Any]

_CFS_PERIOD = 100_000
"""In microseconds."""
_DEFAULT_DEVICES = ((1, 5), (1, 3), (1, 9), (1, 8), (5, 0), (5, 1))
"""Major and minor numbers of /dev/zero, null, urandom, random, tty and console."""
_FUSE_DEVICE = (10, 229)
"""/dev/fuse, which Docker also denies."""
_DEVICE_RULE_PATTERN = re.compile(r"([acb]) (\d+|\*):(\d+|\*) ([rwm]{1,3})")
"""Device cgroup rule: type, major:minor and permissions."""


def build_resources(plan: ContainerPlan, context: BundleContext) -> Json:
    """Return `linux.resources`.

    Limits that the kernel does not support are omitted. Docker also drops them, with a warning.
    """
    run_options = plan.run or RunOptions()
    limits = (plan.resources.limits if plan.resources is not None else None) or Limits()
    sections = {
        "devices": build_device_rules(plan, context),
        "memory": _build_memory_limits(limits, run_options, context),
        "cpu": _build_cpu_limits(limits, run_options),
        "blockIO": _build_block_io_limits(run_options, context),
        "pids": {"limit": limits.pids} if limits.pids else {},
    }
    return {name: section for name, section in sections.items() if section}


def _omit_unset(values: Mapping[str, object]) -> Json:
    """Drop unset values so that the runtime's defaults apply."""
    return {name: value for name, value in values.items() if value not in (None, 0, "", [])}


def _build_memory_limits(limits: Limits, run_options: RunOptions, context: BundleContext) -> Json:
    """Return the memory limits. As in Docker, the swap allowance defaults to the memory limit."""
    memory = _omit_unset({"limit": limits.memory_bytes, "reservation": run_options.memory_reservation})
    swap = limits.memory_bytes if run_options.memory_swap is None else run_options.memory_swap
    if limits.memory_bytes and context.host.supports_swap_limit and swap >= 0:
        memory["swap"] = limits.memory_bytes + swap  # the OCI limit covers memory plus swap
    # cgroup v2 supports neither setting.
    if not context.host.unified_cgroups:
        if run_options.memory_swappiness is not None:
            memory["swappiness"] = run_options.memory_swappiness
        if run_options.oom_kill_disable:
            memory["disableOOMKiller"] = True
    return memory


def _build_cpu_limits(limits: Limits, run_options: RunOptions) -> Json:
    """Return the CPU limits. A CPU count is converted to a CFS quota per period."""
    quota = limits.nano_cpus * _CFS_PERIOD // 1_000_000_000
    return _omit_unset(
        {
            "shares": run_options.cpu_shares,
            "period": run_options.cpu_period or (_CFS_PERIOD if quota else 0),
            "quota": run_options.cpu_quota or quota,
            "realtimePeriod": run_options.cpu_rt_period,
            "realtimeRuntime": run_options.cpu_rt_runtime,
            "cpus": run_options.cpuset_cpus,
            "mems": run_options.cpuset_mems,
        }
    )


def _build_block_io_limits(run_options: RunOptions, context: BundleContext) -> Json:
    """Return the block I/O limits. Weights are omitted if no I/O scheduler supports them."""

    def rates(limits: Sequence[DeviceRate]) -> list[Json]:
        return [{**_device_numbers(context, limit.path), "rate": limit.rate} for limit in limits]

    block_io: Json = {}
    if context.host.supports_io_weight:
        weights = [
            {**_device_numbers(context, device.path), "weight": device.weight}
            for device in run_options.blkio_weight_device
        ]
        block_io |= {"weight": run_options.blkio_weight, "weightDevice": weights}
    block_io |= {
        "throttleReadBpsDevice": rates(run_options.device_read_bps),
        "throttleWriteBpsDevice": rates(run_options.device_write_bps),
        "throttleReadIOPSDevice": rates(run_options.device_read_iops),
        "throttleWriteIOPSDevice": rates(run_options.device_write_iops),
    }
    return _omit_unset(block_io)


def _device_numbers(context: BundleContext, path: str) -> Json:
    """Return the device's major and minor numbers."""
    node = context.devices[path][0]
    return {"major": node.major, "minor": node.minor}


# -- devices -------------------------------------------------------------------------------------------------
def build_device_rules(plan: ContainerPlan, context: BundleContext) -> list[Json]:
    """Return the device cgroup rules. The last matching rule wins."""
    if plan.run is not None and plan.run.privileged:
        return [{"allow": True, "access": "rwm"}]
    rules: list[Json] = [{"allow": False, "access": "rwm"}]
    rules += [_allow_device("c", major, minor, "rwm") for major, minor in _DEFAULT_DEVICES]
    rules.append({**_allow_device("c", *_FUSE_DEVICE, "rwm"), "allow": False})
    for device in plan.devices:
        access = device.cgroup_permissions or "rwm"
        for node in context.devices[device.path_on_host]:
            rules.append(_allow_device(node.kind, node.major, node.minor, access))
    if plan.run is not None:
        rules += map(_parse_rule, plan.run.device_cgroup_rule)
    return rules


def _parse_rule(text: str) -> Json:
    """Parse a `--device-cgroup-rule` value such as `c 189:* rmw`."""
    match = _DEVICE_RULE_PATTERN.fullmatch(text)
    if match is None:
        raise EngineError(f"invalid device cgroup rule format: {text!r}")
    # runc uses -1 as the wildcard.
    major, minor = (-1 if number == "*" else int(number) for number in match.group(2, 3))
    return _allow_device(match[1], major, minor, match[4])


def _allow_device(kind: str, major: int, minor: int, access: str) -> Json:
    """Return a device cgroup allow rule."""
    return {"allow": True, "type": kind, "major": major, "minor": minor, "access": access}


def build_device_nodes(plan: ContainerPlan, context: BundleContext) -> list[Json]:
    """Return `linux.devices`: the nodes to create in addition to the runtime's defaults."""
    nodes: dict[str, DeviceNode] = {}
    if plan.run is not None and plan.run.privileged:
        nodes |= {ALL_DEVICES + node.subpath: node for node in context.devices[ALL_DEVICES]}
    for device in plan.devices:
        path = device.path_in_container or device.path_on_host
        nodes |= {path + node.subpath: node for node in context.devices[device.path_on_host]}
    return [
        {
            "path": path,
            "type": node.kind,
            "major": node.major,
            "minor": node.minor,
            "fileMode": node.mode,
            "uid": node.uid,
            "gid": node.gid,
        }
        for path, node in nodes.items()
    ]
