"""Reruns of jobs that other services wait for, such as database migrations."""

from collections.abc import Iterable, Sequence
from typing import Any
lazy import hashlib

import msgspec

from stack_specs.conversion.requests import ConfigRequest, ServiceRequest

RUN_FOR_LABEL = "shoal.run-for"
"""Job label that holds a digest of the job and its dependents. A new digest changes the spec, which reruns
the job.
"""


def add_rerun_labels(
    services: Sequence[ServiceRequest], configs: Iterable[ConfigRequest]
) -> list[ServiceRequest]:
    """Set the digest label of each job that other services wait for, so that it reruns after a change.

    The digest covers the job, its dependents and their configs. Secrets are excluded, because a short secret
    could be recovered from the digest.
    """
    config_data = {config.name: config.body.get("Data") for config in configs}
    by_key = {service.stack_name: service for service in services}

    def describe(service: ServiceRequest) -> tuple[Any, list[Any]]:
        template = service.body["TaskTemplate"]
        references = template["ContainerSpec"].get("Configs") or ()
        return template, [config_data.get(reference["ConfigName"]) for reference in references]

    def add_label(job: ServiceRequest) -> ServiceRequest:
        parts = [describe(job), *(describe(by_key[key]) for key in job.awaited_by if key in by_key)]
        digest = hashlib.sha256(msgspec.json.encode(parts, order="deterministic")).hexdigest()[:16]
        labels = {**job.body["Labels"], RUN_FOR_LABEL: digest}
        return msgspec.structs.replace(job, body={**job.body, "Labels": labels})

    return [add_label(service) if service.awaited_by else service for service in services]
