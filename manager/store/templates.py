"""Deduplicated storage of task templates. Pure.

A template is stored once for all of its tasks, versioned by the index of the log entry that created it. It is
deleted once no task, service or rollback spec references it.
"""

from manager.store.indexes import IndexDraft, TemplateKey, get_published_ports
from manager.store.snapshot import Snapshot
from manager.store.tables import Map, TableDraft
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task, Template
from shoal_common.api.services.extensions import Extensions, list_fields
from shoal_common.api.services.service_options import Effect
from shoal_common.api.specs import ServiceSpec

NO_EXTENSIONS = Extensions()
_TASK_OPTIONS = (*list_fields(Effect.NEW_TASKS), *list_fields(Effect.NEXT_TASK))


def build_task_template(spec: ServiceSpec, extensions: Extensions = NO_EXTENSIONS) -> Template:
    """Build the task template for a service spec."""
    ports = tuple(port for port in get_published_ports(spec) if port.publish_mode == "host")
    return Template(
        service_name=spec.name,
        service_labels=spec.labels,
        spec=spec.task_template,
        host_ports=ports,
        **{field: getattr(extensions, field) for field in _TASK_OPTIONS},
    )


class TemplateDraft:
    """Mutable template table, used while a log entry is applied."""

    def __init__(self, snapshot: Snapshot, index: int) -> None:
        self._index = index
        self._templates = TableDraft(snapshot.templates)
        self._versions = TableDraft(snapshot.template_versions)
        self._released: set[TemplateKey] = set()
        """Templates that may be unreferenced, to be checked by `prune`."""

    def get(self, key: TemplateKey) -> Template | None:
        return self._templates.get(key)

    def get_for_task(self, task: Task) -> Template:
        """Return the task's template. Raises KeyError if it is missing, which means that the store is
        corrupt.
        """
        template = self._templates.get((task.service_id, task.template_version))
        if template is None:
            raise KeyError(
                f"template {task.template_version} of service {task.service_id} is missing but still "
                f"referenced by task {task.id}"
            )
        return template

    def intern(self, service: Service) -> int:
        """Store the service's template and return its version.

        An equal stored template is reused. A new one takes this entry's index as its version.
        """
        template = build_task_template(service.spec, service.extensions)
        versions = self._versions.get(service.id) or ()
        # The new spec may have dropped the last reference to any existing version.
        self.release_all(service.id)
        for version in versions:
            # Reuse the version, so that tasks that already match a rolled-back spec are not replaced.
            if self._templates.get((service.id, version)) == template:
                return version
        self._templates.set((service.id, self._index), template)
        self._versions.set(service.id, (*versions, self._index))
        self.release((service.id, self._index))
        return self._index

    def release(self, key: TemplateKey) -> None:
        """Mark a template as a candidate for `prune`."""
        self._released.add(key)

    def release_all(self, service_id: Id) -> None:
        self._released |= {(service_id, version) for version in self._versions.get(service_id) or ()}

    def prune(self, services: TableDraft[Id, Service], indexes: IndexDraft) -> None:
        """Delete templates that no task, current spec or previous spec references."""
        for service_id in sorted({service_id for service_id, _ in self._released}):
            service = services.get(service_id)
            versions = self._versions.get(service_id) or ()
            retained = []
            for version in versions:
                key = (service_id, version)
                if indexes.template_uses(key) or self._is_referenced(service, key):
                    retained.append(version)
                else:
                    self._templates.discard(key)
            if not retained:
                self._versions.discard(service_id)
            elif len(retained) < len(versions):
                self._versions.set(service_id, tuple(retained))

    def _is_referenced(self, service: Service | None, key: TemplateKey) -> bool:
        """Return True if the service's current or previous spec uses the template.

        A service does not record the previous spec's template version, so that template is compared by value.
        """
        if service is None:
            return False
        if service.template_version == key[1]:
            return True
        if service.previous_spec is None:
            return False
        extensions = service.previous_extensions or service.extensions
        return build_task_template(service.previous_spec, extensions) == self._templates.get(key)

    def finish(self) -> Map[TemplateKey, Template]:
        return self._templates.finish()

    def finish_versions(self) -> Map[Id, tuple[int, ...]]:
        return self._versions.finish()
