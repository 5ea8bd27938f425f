"""Compares the registry logins of a manifest with those that its services have saved.

The planner cannot do this, because no route returns a saved login. A new login is saved even if nothing else
changes. An expired one on a colleague's computer looks just as new, so the registry is asked first.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.planner_api import ReadOnlyRoutes
from node_agent.docker_api.resources.shared_images import REGISTRY_LOOKUP_TIMEOUT
from shoal.client.connection.client import build_target
from shoal.client.images.digests import build_distribution_request
from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import Plan, PlanStep
from shoal_common.api.images.images import FROM_NODES, FROM_NODES_AUTO
from shoal_common.api.registry_logins import format_logins, get_registry, get_saved_login, parse_logins


class NewLogin(NamedTuple):
    """A login that differs from the one that a deployed service has for an image."""

    service: str
    image: str
    offered: str
    saved: str


def iter_new_logins(snapshot: Snapshot, manifest: Manifest) -> Iterator[NewLogin]:
    deployed = {service.spec.name: service for service in snapshot.services_of_stack(manifest.stack).values()}
    for request in manifest.objects.services:
        if (service := deployed.get(request.name)) is None:
            continue
        logins = parse_logins(manifest.registry_auth.get(request.stack_name, ""), request.image)
        is_from_nodes = service.extensions.image_from in (FROM_NODES, FROM_NODES_AUTO)
        for image in request.hook_images if is_from_nodes else (request.image, *request.hook_images):
            offered, saved = logins.get(get_registry(image)), get_saved_login(service, image)
            if offered and offered != saved:
                yield NewLogin(request.name, image, offered, saved)


async def find_rejected_logins(reads: ReadOnlyRoutes, logins: Sequence[NewLogin]) -> list[NewLogin]:
    """Return the logins that would cost their service the access that it has to an image."""

    async def query(image: str, auth: str) -> int:
        path, headers = build_distribution_request(image, auth)
        try:
            async with asyncio.timeout(REGISTRY_LOOKUP_TIMEOUT):
                return (await reads.call("GET", build_target(path, None), headers, b"")).status
        except TimeoutError:
            return 503

    async def is_rejected(image: str, offered: str, saved: str) -> bool:
        # Engines report some rejections with status 404 or 500.
        return await query(image, offered) in (401, 403, 404, 500) and await query(image, saved) == 200

    checks = [*{login[1:] for login in logins}]  # services often share an image
    results = dict(zip(checks, await asyncio.gather(*(is_rejected(*check) for check in checks)), strict=True))
    return [login for login in logins if results[login[1:]]]


def omit_logins(manifest: Manifest, omitted: Iterable[NewLogin]) -> Manifest:
    requests, auths = {item.name: item for item in manifest.objects.services}, dict(manifest.registry_auth)
    for login in omitted:
        request = requests[login.service]
        logins = parse_logins(auths[request.stack_name], request.image)
        logins.pop(get_registry(login.image), None)
        auths[request.stack_name] = format_logins(logins, request.image)
    return replace(manifest, registry_auth=auths)


def describe_logins(plan: Plan, accepted: Iterable[NewLogin], rejected: Iterable[NewLogin]) -> Plan:
    """Add the logins to the plan, and have clients apply it if it saves any."""
    selected = {service.name for service in plan.services}
    registries: dict[str, set[str]] = {}
    for login in accepted:
        if login.service in selected:
            registries.setdefault(login.service, set()).add(get_registry(login.image))

    def add_note(step: PlanStep) -> PlanStep:
        if step.kind != "service" or step.name not in registries:
            return step
        note = f"saves a new login for {', '.join(sorted(registries[step.name]))}"
        return replace(step, note=f"{step.note}; {note}" if step.note else note)

    warnings = (
        f"your login for {get_registry(login.image)} is not saved, because it has no access to "
        f"{login.image}. Log in to the registry again"
        for login in rejected
    )
    return replace(
        plan,
        steps=tuple(map(add_note, plan.steps)),
        warnings=(*plan.warnings, *dict.fromkeys(warnings)),
        is_file_changed=plan.is_file_changed or bool(registries),
    )
