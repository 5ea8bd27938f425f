"""Relates a backup to the revision that was live when it was made. Pure.

A database keeps its passwords and its format in its data. A restore brings the old ones back, while the
services keep their current settings.
"""

from collections.abc import Iterator, Mapping

from manager.data.volumes import service_mounts_volume
from manager.queries.stacks.revisions import is_revisioned, unpack_content
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.specs import STACK_LABEL, ServiceSpec
from shoal_common.text.humanize import join_names

_MAX_NAMED_SETTINGS = 8


def describe_changes_since(snapshot: Snapshot, data_times: Mapping[str, int]) -> Iterator[str]:
    """Yield a sentence for each service whose settings are newer than its data. It contains no value.

    `data_times` has the time of each volume's backup.
    """
    for service in sorted(filter(is_revisioned, snapshot.services.values()), key=lambda one: one.spec.name):
        times = [
            at for name, at in data_times.items() if at and service_mounts_volume(snapshot, service, name)
        ]
        if times and (text := _describe_service(snapshot, service, min(times))):
            yield text


def _describe_service(snapshot: Snapshot, service: Service, at: int) -> str:
    name = service.spec.name
    if not (revisions := snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))):
        return ""
    earlier = [revision for revision in revisions if (revision.changed_at or revision.created_at) <= at]
    if not earlier:
        return f"the backup of {name} predates its history, so its passwords may have changed since"
    if (deployed := unpack_content(earlier[-1]).services.get(name)) is None:
        return ""
    before, now = _list_settings(deployed.spec), _list_settings(service.spec)
    if not (changed := sorted(key for key in before | now if before.get(key) != now.get(key))):
        return ""
    if len(changed) > _MAX_NAMED_SETTINGS + 1:
        changed[_MAX_NAMED_SETTINGS:] = [f"{len(changed) - _MAX_NAMED_SETTINGS} more"]
    return (
        f"revision {earlier[-1].number} was live at the backup of {name}, and {join_names(changed)} "
        f"{'has' if len(changed) == 1 else 'have'} changed since"
    )


def _list_settings(spec: ServiceSpec) -> dict[str, object]:
    container = spec.task_template.container
    return {
        **{entry.partition("=")[0]: entry for entry in container.env},
        **{f"secret {one.name}": (one.file_id, one.data_version or 1) for one in container.secrets},
        "the image": container.image,
    }
