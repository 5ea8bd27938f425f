"""Services that `project stop` has stopped. Any update that lets one run again ends that state. Pure."""

from msgspec.structs import replace

from shoal_common.api.specs import ReplicatedMode, ServiceMode, ServiceSpec
from shoal_common.api.stacks.project_data import STOP_CONSTRAINT, STOPPED_REPLICAS, means_stopped


def is_stopped(spec: ServiceSpec) -> bool:
    replicated, placement = spec.mode.replicated, spec.task_template.placement
    replicas = None if replicated is None else replicated.replicas
    return means_stopped(spec.labels, replicas, placement.constraints if placement else ())


def unmark_if_running(spec: ServiceSpec) -> ServiceSpec:
    if STOPPED_REPLICAS not in spec.labels or is_stopped(spec):
        return spec
    return replace(spec, labels={key: value for key, value in spec.labels.items() if key != STOPPED_REPLICAS})


def as_started(spec: ServiceSpec) -> ServiceSpec:
    """Undo a project's `stop`."""
    if not is_stopped(spec):
        return unmark_if_running(spec)
    labels, placement = dict(spec.labels), spec.task_template.placement
    saved = labels.pop(STOPPED_REPLICAS)
    if spec.mode.replicated is None and placement is not None:
        constraints = tuple(text for text in placement.constraints if text != STOP_CONSTRAINT)
        template = replace(spec.task_template, placement=replace(placement, constraints=constraints))
        return replace(spec, labels=labels, task_template=template)
    replicas = int(saved) if saved.isdecimal() and len(saved) < 10 else 0
    return replace(spec, labels=labels, mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)))
