"""Swarm-compatible Go templates in services, secrets and configs.

    {{.Task.Slot}}      {{env "HOME"}}      {{secret "db"}}

A template that fails to expand is rejected with the error position, and is never passed through unexpanded.
Managers validate templates against a sample task at admission, and nodes expand them for the real task. The
template engine is in `shoal_common.template`.
"""

from collections.abc import Callable, Mapping

import msgspec
from msgspec.structs import replace

from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, VolumeOptions
from shoal_common.template import functions, syntax
from shoal_common.template.evaluate import GoTemplate, StepBudget, reject_missing_key
from shoal_common.template.printing import format_default, join_bounded
from shoal_common.template.values import Struct

Scalar = str | int | bool
TemplateValue = Scalar | Mapping[str, "TemplateValue"]


class TemplateError(Exception):
    """A template failed to expand. The message includes the location and the cause."""

    def __init__(self, where: str, problem: str) -> None:
        super().__init__(f"template {where!r}: {problem}")
        self.where, self.problem = where, problem


class TemplateContext(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The data and named functions that are available to a template."""

    data: Mapping[str, TemplateValue] = msgspec.field(name="facts")
    functions: Mapping[str, Callable[..., TemplateValue]] = {}
    budget: StepBudget | None = None
    """Shared by all templates. By default, each has its own."""


MAX_TEMPLATE_STEPS = 50_000
"""For one template, or for all of a container's, because managers expand templates on their event loop."""


def expand_template(source: str, context: TemplateContext, *, where: str) -> str:
    """Render a template. Raises TemplateError."""
    # Fast path: most values are not templates.
    if "{{" not in source:
        return source
    available = {**functions.DOCKER_FUNCTIONS, "join": functions.Function(_join, 1, None)}
    available |= {name: functions.Function(call) for name, call in context.functions.items()}
    try:
        return GoTemplate(source, functions=available, on_missing=reject_missing_key).render(
            context.data, budget=context.budget or StepBudget(MAX_TEMPLATE_STEPS)
        )
    except syntax.TemplateError as error:
        # Drop the location prefix: most values are a single line, and `where` identifies the value.
        raise TemplateError(where, str(error).removeprefix("template: :1: ")) from error


def build_template_data(
    *,
    service: tuple[str, str],
    labels: Mapping[str, str],
    node: tuple[str, str],
    platform: tuple[str, str],
    task: tuple[str, str],
    slot: str,
) -> Mapping[str, TemplateValue]:
    """Build the data for a container's templates.

    `service` and `task` are (ID, name), `node` is (ID, hostname) and `platform` is (OS, architecture).
    """
    return {
        "Service": Struct({"ID": service[0], "Name": service[1], "Labels": dict(labels)}),
        "Node": Struct(
            {
                "ID": node[0],
                "Hostname": node[1],
                "Platform": Struct({"Architecture": platform[1], "OS": platform[0]}),
            }
        ),
        "Task": Struct({"ID": task[0], "Name": task[1], "Slot": slot}),
    }


def expand_container(spec: ContainerSpec, context: TemplateContext) -> ContainerSpec:
    """Return the spec with its hostname, environment and mounts expanded.

    As in Swarm, no other fields support templates. Raises TemplateError.
    """
    context = replace(context, budget=StepBudget(MAX_TEMPLATE_STEPS))
    return replace(
        spec,
        hostname=expand_template(spec.hostname, context, where="hostname"),
        env=tuple(
            expand_template(entry, context, where="env " + entry.partition("=")[0]) for entry in spec.env
        ),
        mounts=tuple(_expand_mount(mount, context) for mount in spec.mounts),
    )


def _expand_mount(mount: Mount, context: TemplateContext) -> Mount:
    where = f"mount {mount.target}"
    options = mount.volume_options
    return replace(
        mount,
        source=expand_template(mount.source, context, where=where),
        target=expand_template(mount.target, context, where=where),
        volume_options=None if options is None else _expand_volume_options(options, context, where),
    )


def _expand_volume_options(options: VolumeOptions, context: TemplateContext, where: str) -> VolumeOptions:
    driver = options.driver_config
    return replace(
        options,
        # Keys are not expanded.
        labels={key: expand_template(text, context, where=where) for key, text in options.labels.items()},
        driver_config=None
        if driver is None
        else DriverConfig(
            name=expand_template(driver.name, context, where=where),
            options={
                key: expand_template(text, context, where=where) for key, text in driver.options.items()
            },
        ),
    )


def _join(separator: TemplateValue, *parts: TemplateValue) -> str:
    """Swarm's `join`. It takes the separator first, unlike the Docker CLI's."""
    return join_bounded([format_default(part) for part in parts], format_default(separator))
