"""Checks for the kernel features and sysctls that the data plane depends on."""

from collections.abc import Iterator

from node_agent.host_tools.doctor.facts import HostFacts
from node_agent.host_tools.doctor.findings import Finding, fail, ok, suggest_tuning, warn
from worker.data_plane.kernel.probes import NFT_VERSION_HINT
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE, ROUTING_MESH_DEVICE


def check_features(facts: HostFacts) -> Iterator[Finding]:
    """Check that the kernel has the features that the data plane needs."""
    if facts.daemon.is_userspace:
        remediation = "run shoald as root with CAP_NET_ADMIN and CAP_SYS_ADMIN, then restart it"
        yield warn("data plane", f"running in {facts.daemon.data_plane}", remediation)
        return
    for feature, problem in sorted(facts.missing_features.items()):
        yield _report_missing_feature(feature, problem)
    if not facts.missing_features:
        yield ok("kernel", "nftables, VXLAN, bridges, policy routing and connection tracking are available")


def _report_missing_feature(feature: str, problem: str) -> Finding:
    if problem.endswith(": not found"):  # the probe's executable is missing
        text = f"cannot check {feature}: {problem}"
        return fail("kernel", text, "install the missing tool (Debian: apt-get install nftables)")
    if problem.endswith(NFT_VERSION_HINT):
        remediation = "upgrade nftables, then restart shoald"
    else:
        remediation = (
            "load the kernel module, or use a kernel that includes it; see docs/guides/install.md for the "
            f"limitations without {feature}"
        )
    return fail("kernel", f"{feature} is unavailable: {problem}", remediation)


def check_sysctls(facts: HostFacts) -> Iterator[Finding]:
    """Check for sysctls that drop or slow down traffic."""
    sysctls = facts.settings
    if sysctls.get("net.bridge.bridge-nf-call-iptables") == "1":
        text = (
            "net.bridge.bridge-nf-call-iptables is 1: traffic between tasks on the same host traverses "
            "iptables, which reduces throughput by 18-35% and may drop packets"
        )
        yield suggest_tuning(
            "sysctl",
            text,
            "sysctl -w net.bridge.bridge-nf-call-iptables=0 (unless other software requires it)",
        )
    # The userspace data plane does not depend on kernel forwarding.
    uses_kernel_datapath = not facts.daemon.is_userspace
    if facts.member is not None and uses_kernel_datapath and sysctls.get("net.ipv4.ip_forward") == "0":
        text = "net.ipv4.ip_forward is 0: traffic cannot reach tasks"
        yield fail("sysctl", text, "sysctl -w net.ipv4.ip_forward=1")
    yield from _check_rp_filter(facts, uses_kernel_datapath=uses_kernel_datapath)


def _check_rp_filter(facts: HostFacts, *, uses_kernel_datapath: bool) -> Iterator[Finding]:
    """Check that reverse path filtering allows asymmetric routing.

    The effective mode is the maximum of the `all` and per-interface values. Only mode 1 is strict.
    """
    global_mode = int(facts.settings.get("net.ipv4.conf.all.rp_filter", "0"))
    for name in sorted(facts.links):
        carries_tasks = name in (ROUTING_MESH_DEVICE, GATEWAY_BRIDGE) or name.startswith("sb-")
        interface_mode = int(facts.settings.get(f"net.ipv4.conf.{name}.rp_filter", "0"))
        if uses_kernel_datapath and carries_tasks and max(global_mode, interface_mode) == 1:
            text = f"rp_filter is 1 on {name}: replies that arrive on a different interface are dropped"
            yield fail("sysctl", text, f"sysctl -w net.ipv4.conf.{name}.rp_filter=2")
    # Routing cannot be asymmetric with a single external interface.
    external_interfaces = {
        name for name in facts.addresses.values() if name != "lo" and not is_managed_interface(name)
    }
    if len(external_interfaces) > 1 and global_mode == 1:
        text = (
            "net.ipv4.conf.all.rp_filter is 1 on a host with multiple interfaces: client connections fail "
            "if replies are routed through a different interface"
        )
        yield warn("sysctl", text, "sysctl -w net.ipv4.conf.all.rp_filter=2")


def check_conntrack(facts: HostFacts) -> Iterator[Finding]:
    """Check that the conntrack table is not close to full."""
    count = int(facts.settings.get("net.netfilter.nf_conntrack_count", "0"))
    limit = int(facts.settings.get("net.netfilter.nf_conntrack_max", "0"))
    if not limit:
        return
    text = f"{count} of {limit} connections tracked"
    if count <= 0.8 * limit:
        yield ok("conntrack", text)
        return
    # A busy host can use up the last entries within seconds.
    report = fail if count > 0.95 * limit else warn
    remediation = f"sysctl -w net.netfilter.nf_conntrack_max={2 * limit}; a full table drops new connections"
    yield report("conntrack", text, remediation)


def is_managed_interface(link: str) -> bool:
    """Return True for interfaces created by Shoal or Docker, which receive no packets from other hosts."""
    return link.startswith(("sb-", "sv-", "shoal", "docker", "br-", "veth"))
