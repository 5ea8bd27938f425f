"""Full export of the old swarm, including secrets and registry credentials."""

from collections.abc import Callable, Iterator, Mapping

from msgspec.structs import replace

from node_agent.host_tools.adoption.hosts import Host, StepRunner
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.registry_auths import RegistryAuths, merge_newest_auths
from node_agent.host_tools.adoption.secrets_data import extract_secrets
from node_agent.host_tools.adoption.swarm_reader import read_swarm
from shoal_common.api.errors import ShoalError


def export_swarm(
    address: str, hosts: StepRunner, *, now: int, report: Callable[[str], None] = lambda _: None
) -> OldSwarm:
    """Read the swarm state, secret data and registry credentials.

    Anything unreadable is listed in the result's `warnings`. `hosts` must cover the whole swarm. `report` is
    called at the start of each phase.
    """
    swarm = read_swarm(address, now=now)
    if swarm.secrets:
        report("Reading secrets using a temporary task")
    secrets = extract_secrets(address, swarm, hosts=hosts)

    def read_credentials(host: Host) -> RegistryAuths:
        step_input = {"engine": address} if host.is_local else {}
        auths: RegistryAuths = hosts.run(host, "registry-auths", step_input)
        return auths

    report("Reading registry credentials from each host")
    results = hosts.map_hosts(read_credentials)
    auths_by_service = merge_newest_auths(
        auths for auths in results.values() if not isinstance(auths, ShoalError)
    )
    return replace(
        swarm,
        secrets_data=secrets,
        registry_auths={service: auth for service, (_, auth) in auths_by_service.items() if auth},
        warnings=tuple(describe_missing_data(swarm, secrets, results, auths_by_service)),
    )


def describe_missing_data(
    swarm: OldSwarm,
    secrets: Mapping[str, bytes],
    results: Mapping[Host, RegistryAuths | ShoalError],
    auths_by_service: RegistryAuths,
) -> Iterator[str]:
    """Yield a warning with a remediation for each item that could not be read."""
    for secret in swarm.secrets:
        if secret["ID"] in secrets:
            continue
        driver = (secret["Spec"].get("Driver") or {}).get("Name")
        reason = "Docker cannot render its template, so no task can use it"
        if driver:
            reason = f"it is stored by plugin {driver}"
        name = secret["Spec"]["Name"]
        yield f"cannot export the value of secret {name}: {reason}. Recreate the secret after the migration"
    for result in results.values():
        if isinstance(result, ShoalError):
            yield f"some registry credentials may be missing: {result}"
    unknown = sorted(
        service["Spec"]["Name"] for service in swarm.services if service["ID"] not in auths_by_service
    )
    if not unknown:
        return
    if len(unknown) == 1:
        services, pronoun, name = f"service {unknown[0]}", "it", unknown[0]
    else:
        services, pronoun, name = f"services {', '.join(unknown)}", "them", "SERVICE"
    yield (
        f"cannot export registry credentials for {services}: no host has a task for {pronoun}. For private "
        f"images, run `shoal service update --with-registry-auth {name}` after the migration"
    )
