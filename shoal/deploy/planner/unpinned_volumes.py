"""Warnings for stack volumes whose tasks could be rescheduled onto an empty volume.

`shoal up` pins every volume, but in a stack file, only that of a database with one replica is pinned. This
surprises users who deploy a Compose file as a stack.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress

import msgspec

from shoal.client.connection.client import Json, get_or_none
from shoal.client.errors import ApiError
from shoal.deploy.planner.api import PlannerApi
from shoal_common.api.cluster_spec import STICKY_VOLUMES_LABEL
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.storage.databases import is_single_database, list_database_mounts
from shoal_common.api.storage.volumes import STICKY_LABEL
from stack_specs.conversion.requests import ServiceRequest

_SINGLE_NODE_CONSTRAINT = re.compile(r"\s*node\.(id|hostname)\s*==")


def exclude_stateful(requests: Sequence[ServiceRequest]) -> list[ServiceRequest]:
    """Omit stateful services and their sidecars, whose volumes are always pinned."""
    stateful = {request.name for request in requests if _get_option(request, "stateful") in (True, "true")}
    return [
        request
        for request in requests
        if stateful.isdisjoint((request.name, str(_get_option(request, "companion_of")).partition(":")[0]))
    ]


def _get_option(request: ServiceRequest, key: str) -> object:
    labels = request.body.get("Labels") or {}
    return request.extensions.get(key, labels.get(f"io.shoal.{key.replace('_', '-')}"))


def warn_about_unpinned(api: PlannerApi, specs: Iterable[Json]) -> Iterator[str]:
    """Yield a warning for each unpinned volume in the specs of new services."""
    specs = [spec for spec in specs if any(find_unpinned_volumes(spec, ()))]
    # Docker cannot pin volumes.
    if not specs or (volumes := get_or_none(api, "/shoal/volumes")) is None:
        return
    with suppress(ApiError):  # team members cannot read cluster settings
        if (api.get("/swarm")["Spec"].get("Labels") or {}).get(STICKY_VOLUMES_LABEL) == "true":
            return
    pinned = {volume["Name"] for volume in volumes if volume.get("Home")}
    for name in dict.fromkeys(name for spec in specs for name in find_unpinned_volumes(spec, pinned)):
        yield (
            f"volume {name} is not pinned: if its node fails, the service is rescheduled on another node "
            f"with an empty volume. To pin the service to its data, add `labels: {{{STICKY_LABEL}: "
            '"true"}` to the volume'
        )


def find_unpinned_volumes(spec: Json, pinned: Collection[str]) -> Iterator[str]:
    """Yield the writable local volumes of a replicated service or job that have no node affinity."""
    template = spec["TaskTemplate"]
    constraints = (template.get("Placement") or {}).get("Constraints") or ()
    is_global = not {"Global", "GlobalJob"}.isdisjoint(spec.get("Mode") or ())
    if is_global or any(map(_SINGLE_NODE_CONSTRAINT.match, constraints)):
        return
    pinned = {*pinned, *_list_database_volumes(spec)}
    for mount in template["ContainerSpec"].get("Mounts") or ():
        options = mount.get("VolumeOptions") or {}
        driver = options.get("DriverConfig") or {}
        is_local = driver.get("Name") in (None, "", "local") and not driver.get("Options")
        is_writable_volume = (
            mount.get("Type") == "volume" and mount.get("Source") and not mount.get("ReadOnly")
        )
        has_pin_setting = STICKY_LABEL in (options.get("Labels") or {}) or mount.get("Source") in pinned
        if is_writable_volume and is_local and not has_pin_setting:
            yield str(mount["Source"])


def _list_database_volumes(body: Json) -> list[str]:
    try:
        spec = msgspec.convert(body, ServiceSpec, strict=False)
    except msgspec.ValidationError:
        return []  # the manager reports it
    return [mount.source for mount in list_database_mounts(spec)] if is_single_database(spec) else []
