"""Tells whether two specs run the same build of an image, under any name. Pure."""

import re

from shoal_common.api.objects import Service
from shoal_common.api.specs import ServiceSpec

_BUILD_TAG = re.compile("[0-9a-f]{12}")
"""A project tags each service's build with the ID of the image."""


def get_build(spec: ServiceSpec) -> str:
    """Return what identifies an image under any name: its digest or build tag, or else the whole name."""
    name, _, digest = spec.task_template.container.image.partition("@")
    tag = name.rpartition(":")[2]
    return digest or (tag if _BUILD_TAG.fullmatch(tag) else name)


def has_same_build(first: Service, second: Service) -> bool:
    return get_build(first.spec) == get_build(second.spec)


def has_new_build(service: Service) -> bool:
    return service.previous_spec is not None and get_build(service.previous_spec) != get_build(service.spec)
