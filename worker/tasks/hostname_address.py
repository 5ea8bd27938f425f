"""Makes a task's hostname resolve first to the address that gets its traffic. No I/O.

Some servers, such as Next.js, listen on the address of `$HOSTNAME`. With several networks, dockerd writes the
container's addresses to /etc/hosts in a random order, but after any extra hosts. A known hostname therefore
becomes an extra host. The default hostname is the container's short ID, which is unknown until the container
exists, so such a task gets a file of its own, which is written between creation and start.
"""

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.formats.hosts import DEFAULT_HOSTS, HOST_GATEWAY
from worker.interfaces import ContainerPlan, SandboxPlan
from worker.tasks.container_plan import collect_mount_targets

HOSTS_FILE = "/etc/hosts"
_SHORT_ID_LENGTH = 12


def has_several_addresses(sandbox: SandboxPlan) -> bool:
    """Return True if the order matters, and the first address, which gets the traffic, is known."""
    return len(sandbox.networks) > 1 and bool(sandbox.networks[0].address)


def with_hostname_entry(plan: ContainerPlan) -> ContainerPlan:
    """Add the extra host for a known hostname. With a domain name, it would hide the canonical name."""
    if plan.run is not None and plan.run.domainname:
        return plan
    entry = f"{plan.sandbox.networks[0].address} {plan.hostname}"
    return replace(plan, spec=replace(plan.spec, hosts=(*plan.spec.hosts, entry)))


def can_replace_hosts_file(plan: ContainerPlan) -> bool:
    """Return False if the service mounts its own file, or has an entry that only the engine can resolve."""
    is_mounted = not collect_mount_targets(plan).isdisjoint((HOSTS_FILE, "/etc"))
    return not is_mounted and not any(HOST_GATEWAY in entry.split() for entry in plan.spec.hosts)


def render_hosts_file(task: AssignedTask, sandbox: SandboxPlan, container_id: str) -> str:
    """Return the file that the engine would write, with the addresses in the order of the networks."""
    names = container_id[:_SHORT_ID_LENGTH]
    if task.run is not None and task.run.domainname:
        names = f"{names}.{task.run.domainname} {names}"
    extra_hosts = ("\t".join(entry.split(maxsplit=1)) for entry in task.spec.container.hosts)
    addresses = (address for network in sandbox.networks for address in (network.address, network.ipv6))
    own = (f"{address}\t{names}" for address in addresses if address)
    return DEFAULT_HOSTS + "".join(f"{line}\n" for line in (*extra_hosts, *own))
