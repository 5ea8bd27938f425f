"""Tells whether two specs run the same build of an image, under any name. Pure."""

from shoal_common.api.images.images import identify_build
from shoal_common.api.objects import Service
from shoal_common.api.specs import ServiceSpec


def get_build(spec: ServiceSpec) -> str:
    return identify_build(spec.task_template.container.image)


def has_same_build(first: Service, second: Service) -> bool:
    return get_build(first.spec) == get_build(second.spec)


def has_new_build(service: Service) -> bool:
    return service.previous_spec is not None and get_build(service.previous_spec) != get_build(service.spec)
