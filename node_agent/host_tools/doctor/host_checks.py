"""Checks for the daemon, engine, certificates, clock and disks."""

from collections.abc import Iterator

from node_agent.host.disks import MIN_FREE_BYTES, Disk
from node_agent.host_tools.doctor.facts import DaemonFacts, EngineFacts, HostFacts
from node_agent.host_tools.doctor.findings import Finding, fail, ok, suggest_tuning, warn
from shoal_common.rpc.cert_validity import AUTO_RENEWAL_HINT, describe_validity_error
from shoal_common.text.humanize import format_count
from worker.volumes.backup.restic import MIN_RESTIC_VERSION

_HOUR = 3600.0
_EXPIRY_WARNING_PERIOD = 14 * 24 * _HOUR
_GIB = 1 << 30
_AMPLE_FREE_BYTES = 50 * _GIB
"""Free space that is sufficient regardless of the disk's size."""


# -- daemon --------------------------------------------------------------------------------------------------
def check_daemon(facts: HostFacts) -> Iterator[Finding]:
    """Check that only one daemon is running and that it has enough file descriptors."""
    if not facts.is_root:
        yield fail("doctor", "most checks require root privileges", "run the command with sudo")
        return
    yield _check_running(facts)
    if facts.daemon.other_pids:
        text = (
            f"another shoald (PID {facts.daemon.other_pids[0]}) is running in this network namespace: the "
            "daemons overwrite each other's rules"
        )
        yield fail("daemon", text, "stop one daemon, or run it in a separate network namespace")
    if facts.daemon.descriptor_limit:
        yield _check_descriptors(facts.daemon)


def _check_running(facts: HostFacts) -> Finding:
    """Report whether the daemon is running. It is only required on cluster members."""
    if facts.daemon.pid:
        text = f"running with PID {facts.daemon.pid} ({facts.daemon.command})"
        if facts.daemon.data_plane:
            text += f", data plane: {facts.daemon.data_plane.partition(',')[0]}"
        return ok("daemon", text)
    # Membership is unknown if the state is unreadable, so starting the daemon may not be enough.
    if facts.state_error:
        remediation = (
            f"restore the file from a backup, or list recovery options with `{facts.daemon.command} recover`"
        )
        return fail("daemon", f"not running; {facts.state_error}", remediation)
    if facts.member is not None:
        remediation = f"systemctl start shoald; without systemd: {facts.daemon.command} &"
        return fail("daemon", "not running, but this node is a swarm member", remediation)
    return ok("daemon", "not running; this host is not part of a swarm")


def _check_descriptors(daemon: DaemonFacts) -> Finding:
    used, limit = daemon.descriptors, daemon.descriptor_limit
    if used > 0.8 * limit:
        text = f"the daemon has {used} of {limit} file descriptors open"
        return fail("descriptors", text, "raise LimitNOFILE in shoald.service")
    if limit < 4096:
        text = (
            f"the daemon is limited to {limit} file descriptors, which may be too few for its tasks and "
            "clients"
        )
        remediation = (
            "set LimitNOFILE=1048576 in shoald.service, or raise `ulimit -n` before starting the daemon"
        )
        return warn("descriptors", text, remediation)
    return ok("descriptors", f"{used} of {limit} open")


def check_software(facts: HostFacts) -> Iterator[Finding]:
    """Show the versions of Python and OpenSSL, and report outdated libraries and programs."""
    versions = f"Python {facts.python_version} with {facts.openssl_version}"
    if facts.is_python_prerelease:
        text = f"{versions}. This Python is a prerelease that lacks later fixes"
        yield warn("software", text, "reinstall Shoal with PYTHON set to a final release")
    else:
        yield ok("software", versions)
    if libraries := facts.daemon.replaced_libraries:
        text = f"the daemon still uses libraries that an update has replaced, such as {libraries[0]}"
        yield warn("software", text, "systemctl restart shoald")
    if () < facts.restic_version < MIN_RESTIC_VERSION:
        found, needed = (
            ".".join(map(str, version)) for version in (facts.restic_version, MIN_RESTIC_VERSION)
        )
        remediation = f"install restic {needed} or later from restic.net as /usr/local/bin/restic"
        yield warn("software", f"restic {found} is too old for backups", remediation)


# -- engine --------------------------------------------------------------------------------------------------
def check_engine(facts: HostFacts) -> Iterator[Finding]:
    """Check that the engine responds and that its version and settings are supported."""
    engine = facts.engine
    if not engine.address and engine.startable:
        yield ok("engine", "not running; shoald will start a managed dockerd")
    elif not engine.address:
        text = "no container engine is running, and none is installed for shoald to start"
        yield fail("engine", text, "install a container engine (Debian: apt-get install docker.io)")
    elif engine.problem:
        remediation = (
            f"check the engine log ({engine.log}); tasks wait for the engine to recover instead of failing"
        )
        yield fail("engine", f"{engine.address}: {engine.problem}", remediation)
    else:
        api = f", API {engine.api}" if engine.api else ""
        yield ok("engine", f"{engine.address}: version {engine.version}{api}")
        yield from _check_compatibility(engine)
        yield from _check_cgroups(engine)
        yield from _check_live_restore(engine)


def _check_compatibility(engine: EngineFacts) -> Iterator[Finding]:
    """Check that Shoal can run tasks on the engine."""
    if engine.url.startswith("tcp://"):
        text = (
            f"{engine.address} is not a unix socket: tasks attached to networks cannot start, and shoald "
            "cannot proxy client requests to the engine"
        )
        yield fail("engine", text, "start shoald with --engine unix:///path/of/engine.sock")
    if engine.in_swarm:
        remediation = (
            "migrate the swarm, starting with `shoal swarm adopt plan`, or start shoald with a managed "
            "engine (--engine dockerd)"
        )
        yield fail("engine", "the engine is running in Docker swarm mode", remediation)
    if engine.api and parse_version(engine.api) < (1, 24):
        yield fail(
            "engine", f"API version {engine.api} is too old: 1.24 or later is required", "upgrade the engine"
        )


def _check_cgroups(engine: EngineFacts) -> Iterator[Finding]:
    if engine.cgroup_version == "1":
        remediation = "boot with systemd.unified_cgroup_hierarchy=1"
        yield suggest_tuning(
            "cgroups",
            "version 1: memory limits are less accurate, and newer kernels are dropping support",
            remediation,
        )
    elif engine.cgroup_version:
        yield ok("cgroups", f"version {engine.cgroup_version}")


def _check_live_restore(engine: EngineFacts) -> Iterator[Finding]:
    """Check that tasks survive an engine restart."""
    if not engine.live_restore:
        remediation = 'set "live-restore": true in /etc/docker/daemon.json'
        yield suggest_tuning(
            "engine", "live-restore is disabled: restarting the engine stops all tasks", remediation
        )
    elif engine.config_without_live_restore:
        text = (
            f"live-restore is not set in {engine.config_without_live_restore}: the next engine restart will "
            "stop all tasks"
        )
        yield fail("engine", text, 'set "live-restore": true in that file before the engine restarts')


def parse_version(text: str) -> tuple[int, ...]:
    """Parse a version into a comparable tuple, such as (1, 41). Ignores non-numeric parts such as `rc1`."""
    return tuple(int(part) for part in text.split(".") if part.isdigit())


# -- certificates, clock and disks ---------------------------------------------------------------------------
def check_node_certificate(facts: HostFacts) -> Iterator[Finding]:
    """Check that the node certificate is valid and not overdue for renewal."""
    member = facts.member
    if member is None or not member.certificate_not_after:
        return
    not_before, not_after = member.certificate_not_before, member.certificate_not_after
    problem = describe_validity_error("the node certificate", not_before, not_after, now=facts.now)
    remaining = not_after - facts.now
    if problem:
        yield fail("certificate", problem, AUTO_RENEWAL_HINT)
    # The renewal window has passed.
    elif remaining < (not_after - not_before) / 5:
        remediation = "restore connectivity to a manager; the certificate is then renewed automatically"
        yield warn(
            "certificate",
            f"the node certificate expires in {format_rounded_duration(remaining)} and has not been renewed",
            remediation,
        )
    else:
        yield ok("certificate", f"expires in {format_rounded_duration(remaining)}")


def check_api_certificates(facts: HostFacts) -> Iterator[Finding]:
    """Check the expiry of the TCP API certificates, which are not renewed automatically."""
    remediation = "issue a new certificate, then restart shoald"
    for path, not_after in facts.api_certificates.items():
        remaining = not_after - facts.now
        if remaining <= 0:
            yield fail(
                "api",
                f"certificate {path} expired {format_rounded_duration(-remaining)} ago: "
                "clients cannot connect",
                remediation,
            )
        elif remaining < _EXPIRY_WARNING_PERIOD:
            yield warn(
                "api", f"certificate {path} expires in {format_rounded_duration(remaining)}", remediation
            )
        else:
            yield ok("api", f"certificate {path} expires in {format_rounded_duration(remaining)}")


def check_clock(facts: HostFacts) -> Iterator[Finding]:
    """Check the clock skew against each manager."""
    remediation = "enable time synchronization, for example with chrony"
    for manager, skew in sorted(facts.skews.items()):
        direction = "behind" if skew > 0 else "ahead of"
        text = f"{format_rounded_duration(abs(skew))} {direction} manager {manager}"
        if abs(skew) > _HOUR:
            yield fail("clock", f"{text}: certificates will be rejected", remediation)
        elif abs(skew) > 5:
            yield warn("clock", text, remediation)
        else:
            yield ok("clock", f"in sync with manager {manager}")


def check_disks(facts: HostFacts) -> Iterator[Finding]:
    """Check that the disks are writable and have free space."""
    for path, problem in sorted(facts.unwritable.items()):
        remediation = "check dmesg for disk errors and fix them, then remount with `mount -o remount,rw`"
        yield fail("disk", f"{path} is not writable: {problem}", remediation)
    for disk in facts.disks:
        if disk.path not in facts.unwritable:
            yield _check_free_space(disk)


def _check_free_space(disk: Disk) -> Finding:
    used = 1 - disk.free / max(1, disk.total)
    text = f"{disk.path}: {disk.free / _GIB:.1f} of {disk.total / _GIB:.1f} GiB free"
    remediation = (
        "expand the disk or free up space (check usage with `docker system df -v`); a manager steps down "
        "when its disk is full"
    )
    if disk.free < MIN_FREE_BYTES or (used > 0.97 and disk.free < _AMPLE_FREE_BYTES):
        return fail("disk", text, remediation)
    # A disk can run out of inodes while it still has free space.
    if disk.inodes_used > 0.9:
        report = fail if disk.is_full else warn
        return report("disk", f"{disk.path}: {disk.inodes_used:.0%} of inodes in use", remediation)
    if used > 0.9 and disk.free < _AMPLE_FREE_BYTES:
        return warn("disk", text, remediation)
    return ok("disk", text)


def format_rounded_duration(seconds: float) -> str:
    """Format a duration in the largest unit that it has two of: `90 seconds`, `3 hours`, `400 days`."""
    for size, unit in ((86400, "days"), (3600, "hours"), (60, "minutes")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return format_count(round(seconds), "second")
