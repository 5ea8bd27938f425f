"""Admission rules for the `egress` option. Pure.

A node recognizes a task's packets on its bridges, by their MAC address. Whatever avoids those bridges or can
change that address is rejected.
"""

from manager.queries.services.lan import list_lan_networks
from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import ConflictingFields, InvalidValue
from shoal_common.api.objects import Service
from shoal_common.api.services.egress import find_bypass, parse_egress
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.sidecars import NETWORK, parse_main_service
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind


def check_egress(snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions) -> None:
    """Reject a list that is invalid, or that the service or one of its sidecars could get around."""
    if _shares_network(extensions.companion_of):
        _check_sidecar(snapshot, spec, extensions)
    if extensions.egress is None:
        return
    try:
        parse_egress(extensions.egress)
    except ValueError as error:
        raise InvalidValue(f"egress: {error}", "Egress") from None
    if bypass := find_bypass(spec.task_template.container, extensions.run) or _find_network_bypass(
        snapshot, spec, extensions
    ):
        raise _build_conflict(spec.name, spec.name, *bypass)
    service = snapshot.get_by_name(Kind.SERVICE, spec.name)
    for sidecar in find_sidecars(snapshot, service.id).values() if service else ():
        if _shares_network(sidecar.companion_of) and (
            bypass := find_bypass(sidecar.spec.container, sidecar.run)
        ):
            raise _build_conflict(spec.name, sidecar.service_name, *bypass)


def _shares_network(companion_of: str) -> bool:
    return bool(companion_of) and NETWORK in parse_main_service(companion_of).namespaces


def _check_sidecar(snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions) -> None:
    """The node repeats this check, because the main service may not exist yet."""
    main = snapshot.get_by_name(Kind.SERVICE, parse_main_service(extensions.companion_of).name)
    if (
        isinstance(main, Service)
        and main.extensions.egress is not None
        and (bypass := find_bypass(spec.task_template.container, extensions.run))
    ):
        raise _build_conflict(main.spec.name, spec.name, *bypass)


def _find_network_bypass(
    snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions
) -> tuple[str, str] | None:
    if any(network.target == "host" for network in spec.task_template.networks):
        return "network host", "TaskTemplate.Networks"
    if lans := list_lan_networks(snapshot, spec.task_template):
        return f"macvlan network {lans[0].spec.name}", "TaskTemplate.Networks"
    if extensions.run is not None and extensions.run.mac_address:
        return "mac-address", "Run.MacAddress"
    return None


def _build_conflict(limited: str, user: str, setting: str, field: str) -> ConflictingFields:
    subject = "it" if user == limited else f"its sidecar {user}"
    return ConflictingFields(
        f"egress: the list of {limited} cannot be enforced while {subject} uses {setting}. Remove one of "
        "the two settings",
        ["Egress", field],
    )
