"""Compatibility with the service labels of swarm-cronjob (github.com/crazy-max/swarm-cronjob). No I/O.

swarm-cronjob triggers a service on schedule by updating it. Shoal ignores the labels while swarm-cronjob is
running in the cluster.
"""

import re
from collections.abc import Mapping
from typing import NamedTuple

from manager.store.snapshot import Snapshot
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import Mode, ServiceSpec, replica_count, service_mode

CRONJOB_LABEL_PREFIX = "swarm.cronjob."
CRONJOB_ENABLE_LABEL = CRONJOB_LABEL_PREFIX + "enable"
CRONJOB_IMAGE_NAME = "swarm-cronjob"
"""Last path component of the swarm-cronjob image, in any registry."""
_REPLICAS = re.compile("[1-9][0-9]{0,4}")
_WILDCARD_STEP = re.compile(r"(?<![^,])[*?](/(?!0*1(?:,|$))[0-9]+)")
"""Matches a wildcard step such as `*/2` in a day field, except a step of 1."""
_TRUE_VALUES = ("1", "t", "T", "true", "TRUE", "True")


class CronJob(NamedTuple):
    schedule: Schedule
    replicas: int


def parse_cronjob_labels(labels: Mapping[str, str]) -> CronJob | None:
    """Return the job defined by the swarm-cronjob labels, or None.

    Ignores `registry-auth` and `query-registry`, which only affect how swarm-cronjob updates a service.
    """
    expression = labels.get(f"{CRONJOB_LABEL_PREFIX}schedule", "")
    if not expression or labels.get(CRONJOB_ENABLE_LABEL) not in _TRUE_VALUES:
        return None
    overlap = "skip" if labels.get(f"{CRONJOB_LABEL_PREFIX}skip-running") in _TRUE_VALUES else "replace"
    replicas = labels.get(f"{CRONJOB_LABEL_PREFIX}replicas", "")
    # Like swarm-cronjob, default to 1 if the value is invalid.
    if not _REPLICAS.fullmatch(replicas):
        replicas = "1"
    return CronJob(Schedule(expression=to_crontab(expression), overlap=overlap), int(replicas))


def to_crontab(expression: str) -> str:
    """Convert a swarm-cronjob expression to the equivalent crontab expression.

    If day of month and day of week are both restricted, either may match. swarm-cronjob treats `*/2` as
    restricted, but crontab treats any field that starts with `*` as unrestricted. Unconverted, `0 0 */2 * 1`
    would only run on Mondays that fall on odd days.
    """
    fields = expression.split()
    if len(fields) < 5:
        return expression  # such as @daily
    fields[-3] = _WILDCARD_STEP.sub(r"1-31\1", fields[-3])  # day of month
    fields[-1] = _WILDCARD_STEP.sub(r"0-6\1", fields[-1])  # day of week
    return " ".join(fields)


def is_job_like(spec: ServiceSpec) -> bool:
    """Return True if the service's tasks are expected to exit.

    A long-running service may also have the labels, and a schedule must not stop it.
    """
    mode, policy = service_mode(spec), spec.task_template.restart_policy
    if mode in (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB):
        return True
    if mode is Mode.REPLICATED and not replica_count(spec):
        return True
    return policy is not None and policy.condition == "none"


def find_cronjob_service(snapshot: Snapshot) -> str:
    """Return the name of the service that runs swarm-cronjob, or "" if there is none."""
    for service in snapshot.services.values():
        if is_cronjob_service(service.spec):
            return service.spec.name
    return ""


def is_cronjob_service(spec: ServiceSpec) -> bool:
    """Return True if the service runs swarm-cronjob and is not scaled to zero."""
    name = spec.task_template.container.short_image.partition(":")[0]
    return name == CRONJOB_IMAGE_NAME and (
        service_mode(spec) is not Mode.REPLICATED or replica_count(spec) > 0
    )
