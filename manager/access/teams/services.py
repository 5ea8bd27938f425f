"""Service security policy for team members. Pure.

A service could affect other teams through the host, a shared volume, a network alias or a label read by a
controller. Options are therefore denied unless allowlisted: Shoal's in
`shoal_common.api.services.service_options`, and Docker's in this module. New options are restricted to
administrators by default.
"""

import hashlib
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from itertools import chain, filterfalse

import msgspec
from msgspec.structs import replace

from manager.access.host_access import find_access_outside_allowlist
from manager.access.teams.names import (
    Violation,
    find_foreign_aliases,
    find_shadowing_names,
    is_other_team_service,
    resolve_service_stack,
)
from manager.access.teams.scope import (
    Scope,
    can_mount_file,
    can_view_file,
    can_view_volume,
    get_literal_prefix,
    get_object_stack,
    get_stack_patterns,
    get_task_stack,
    get_teams,
    infer_stack,
    is_shared_network,
    list_volume_owners,
    resolve_stack,
)
from manager.data.claims import iter_owned_volumes
from manager.jobs import cronjob
from manager.queries.services.lan import list_lan_networks
from manager.secrets.secret_consumers import iter_secret_consumers
from manager.store.indexes import Reference, get_spec_references
from manager.store.snapshot import Snapshot
from manager.web import routes
from shoal_common.api.cluster_spec import TRAEFIK_LABELS
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.ids import Id
from shoal_common.api.images.images import directory_image_repository, directory_image_tag, has_build_tag
from shoal_common.api.images.uploads import format_upload_repository, is_upload_name, is_upload_of
from shoal_common.api.ingress.web import Web
from shoal_common.api.objects import Config, Network, Secret, Service, Task, Template
from shoal_common.api.services.autoscale import is_external_autoscaler
from shoal_common.api.services.extensions import DeviceRequest, Extensions, options_by_field
from shoal_common.api.services.log_retention import LogOrigin
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.services.service_options import OPTIONS, RUN_OPTIONS
from shoal_common.api.services.templates import (
    TemplateContext,
    TemplateError,
    build_template_data,
    expand_template,
)
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    LogDriver,
    Mode,
    Mount,
    Privileges,
    SELinuxContext,
    ServiceSpec,
    TaskSpec,
    replica_count,
    service_mode,
)
from shoal_common.api.stacks.local_files import is_local_files_secret
from shoal_common.api.states import Kind
from shoal_common.text.images import strip_digest

_ALLOWED_EXTENSIONS = {"run", *options_by_field(option for option in OPTIONS if option.for_teams)}
"""`Extensions` fields that team members may set."""
_ALLOWED_RUN_OPTIONS = {option.name.replace("-", "_") for option in RUN_OPTIONS if option.for_teams}
"""`RunOptions` fields that team members may set.

Options that reference other containers or bypass quotas are deliberately excluded.
"""
_ALLOWED_SERVICE_FIELDS = frozenset(
    {
        "name",
        "labels",
        "task_template",
        "mode",
        "update_config",
        "rollback_config",
        "networks",
        "endpoint_spec",
    }
)
_ALLOWED_TASK_FIELDS = frozenset(
    {
        "container_spec",
        "resources",
        "restart_policy",
        "placement",
        "force_update",
        "runtime",
        "networks",
        "log_driver",
    }
)
_ALLOWED_CONTAINER_FIELDS = frozenset(
    {
        "image",
        "labels",
        "command",
        "args",
        "hostname",
        "env",
        "dir",
        "user",
        "groups",
        "privileges",
        "stop_signal",
        "tty",
        "open_stdin",
        "read_only",
        "mounts",
        "stop_grace_period",
        "healthcheck",
        "hosts",
        "dns_config",
        "secrets",
        "configs",
        "isolation",
        "init",
        "sysctls",
        "capability_add",
        "capability_drop",
        "ulimits",
    }
)
_ALLOWED_LOG_DRIVERS = ("", "json-file", "local", "none")
"""Log drivers that write only to the engine's own files.

Other drivers can make the engine connect to arbitrary addresses or read host files.
"""
_ALLOWED_LOG_OPTIONS = frozenset(
    {
        "max-size",
        "max-file",
        "compress",
        "mode",
        "max-buffer-size",
        "tag",
        "labels",
        "labels-regex",
        "env",
        "env-regex",
    }
)
"""If no driver is specified, the options apply to the engine's default driver, which could be any."""
_HOST_PATH_HINT = (
    " (use a named volume instead, or a config for a single file, or ask for the path to be allowed with "
    "--allow-host-path)"
)
_CDI_GPU = re.compile(r"(nvidia|amd|intel)\.com/gpu=.+")
_SERVICE_NAME = "{{.Service.Name}}"
_TASK_PLACEHOLDER = re.compile(r"\{\{ *\.(?:Task\.(?:Slot|ID)|Node\.(?:ID|Hostname)|Service\.ID) *\}\}")
_MAX_PLACEHOLDERS = 2
_WILDCARD = "\0"
"""Stands for a template value that varies by task or node. Matches any text without an underscore."""
_ALLOWED_SECURITY_OPT = re.compile(
    r"no-new-privileges.*|seccomp[=:]builtin|apparmor[=:]docker-default|writable-cgroups[=:]false"
)
"""Other profiles or SELinux levels could be those of another team's containers."""


def check_service_policy(
    snapshot: Snapshot,
    scope: Scope,
    spec: ServiceSpec,
    extensions: Extensions,
    *,
    before: Service | None = None,
) -> None:
    """Raise Forbidden for the first option that grants access outside the user's stacks.

    `before` is the existing service, if any.
    """
    # The generators are lazy, so checking stops at the first violation.
    for reason, message in _find_violations(snapshot, scope, spec, extensions, before):
        raise Forbidden(
            f"service {spec.name}: {message}. Only an administrator can use this setting",
            code="restricted_option",
            reason=reason,
            service=spec.name,
        )
    if before is None:
        return
    # Check the old spec even if the update drops the option: a rollback would restore it, along with any data
    # that the new tasks wrote.
    for reason, message in _find_privilege_violations(
        snapshot, scope, before.spec, before.extensions, reveal_names=False
    ):
        raise Forbidden(
            f"service {spec.name}: {message}. Only an administrator can modify this service",
            code="restricted_service",
            reason=reason,
            service=spec.name,
        )


def find_restrictions(snapshot: Snapshot, scope: Scope, service: Service) -> Iterator[Violation]:
    """Yield every reason for which the user could not deploy the service again as it is."""
    return _find_violations(snapshot, scope, service.spec, service.extensions, service)


def _find_violations(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, extensions: Extensions, before: Service | None
) -> Iterator[Violation]:
    if before is not None and {*extensions.sticky_paths} <= {*before.extensions.sticky_paths}:
        extensions = replace(extensions, sticky_paths=())  # an administrator has pinned these paths
    return chain(
        _find_privilege_violations(snapshot, scope, spec, extensions),
        find_foreign_aliases(snapshot, scope, spec),
        find_shadowing_names(snapshot, scope, spec, before),
        _find_option_violations(snapshot, scope, spec, extensions),
        _find_shared_volume_violations(snapshot, scope, spec, before),
    )


def is_scale_down_only(before: Service | None, spec: ServiceSpec, extensions: Extensions | None) -> bool:
    """Return True if an update only reduces the replica count.

    This is always allowed, because members can also remove the service.
    """
    if before is None or not service_mode(spec) is service_mode(before.spec) is Mode.REPLICATED:
        return False
    is_same = replace(spec, mode=before.spec.mode) == before.spec and extensions in (None, before.extensions)
    return is_same and replica_count(spec) < replica_count(before.spec)


# -- restricted services -------------------------------------------------------------------------------------
# An administrator can give a team's service privileges that members cannot grant. Members must not obtain
# them indirectly through its containers, logs, secrets or configs.
def is_restricted(snapshot: Snapshot, scope: Scope, service: Service) -> bool:
    """Return True if the service has privileges that the user could not have given it."""
    return any(_find_privilege_violations(snapshot, scope, service.spec, service.extensions))


def check_container_access(snapshot: Snapshot, scope: Scope, task: Task) -> None:
    """Raise Forbidden if the user lacks the deploy role, or the task has restricted privileges."""
    name = snapshot.template_of(task).service_name
    # A command run in the container has all of the service's privileges.
    if not scope.can_modify(get_task_stack(snapshot, task)):
        raise Forbidden(
            f"service {name}: container access requires the deploy role in the team that owns the service",
            code="deploy_role_required",
            service=name,
        )
    template = snapshot.template_of(task)
    alias_violations = find_foreign_aliases(
        snapshot, scope, ServiceSpec(name=name, task_template=template.spec)
    )
    for reason, message in chain(_find_template_violations(snapshot, scope, template), alias_violations):
        raise Forbidden(
            f"service {name}: {message}. Only an administrator can access this service's containers",
            code="restricted_service",
            reason=reason,
            service=name,
        )


def check_log_access(snapshot: Snapshot, scope: Scope, source: Service | Task) -> None:
    """Raise Forbidden if the logs could expose a secret or config outside the user's stacks.

    For a service, this covers only its current version. Each of its tasks must be checked too.
    """
    if isinstance(source, Task):
        template = snapshot.template_of(source)
        name, spec = template.service_name, template.spec
    else:
        name, spec = source.spec.name, source.spec.task_template
    if kind := _find_hidden_file(snapshot, scope, spec):
        raise Forbidden(
            f"service {name}: it uses a {kind} outside your stacks. Only an administrator can read its logs",
            code="logs_access_denied",
            service=name,
            kind=kind,
        )


def can_read_task_logs(snapshot: Snapshot, scope: Scope, task_id: Id, services: Iterable[Service]) -> bool:
    """Return True if the user can read a task of these services. An unknown task may have any version."""
    if (task := snapshot.tasks.get(task_id)) is not None:
        templates = [snapshot.template_of(task)]
    else:
        templates = [template for service in services for template in _list_templates(snapshot, service)]
    return not any(_find_hidden_file(snapshot, scope, template.spec) for template in templates)


def _find_hidden_file(snapshot: Snapshot, scope: Scope, spec: TaskSpec) -> Kind | None:
    files = _iter_secrets_and_configs(spec)
    return next((kind for kind, *file in files if not _can_view_file(snapshot, scope, kind, *file)), None)


def check_retained_log_access(snapshot: Snapshot, scope: Scope, log_origin: LogOrigin) -> None:
    """Raise Forbidden for a removed task's logs if the user could not have read them while it ran."""
    stack = log_origin.stack or infer_stack(snapshot.cluster, log_origin.service_name)
    if not scope.can_view(stack):
        raise Forbidden(
            f"cannot read logs: service {log_origin.service_name} was not in your stacks",
            code="logs_access_denied",
            service=log_origin.service_name,
            kind="service",
        )
    for kind, file_id, name in log_origin.files:
        if not _can_view_file(snapshot, scope, kind, file_id, name):
            raise Forbidden(
                f"service {log_origin.service_name}: cannot read its logs because it used a {kind} outside "
                "your stacks",
                code="logs_access_denied",
                service=log_origin.service_name,
                kind=kind,
            )


def _can_view_file(snapshot: Snapshot, scope: Scope, kind: str, file_id: Id, name: str) -> bool:
    """Return True if a secret or config is visible to the user, or was until its removal."""
    file = snapshot.get(Kind(kind), file_id) if kind in (Kind.SECRET, Kind.CONFIG) else None
    if isinstance(file, Secret | Config):
        return can_view_file(snapshot.cluster, scope, file)
    if scope.can_read(file_id):
        return True
    recorded = (
        stack
        for key, stack in get_teams(snapshot.cluster).removed_files.items()
        if key == name or (key == f"{stack}_" and name.startswith(key))
    )
    return all(map(scope.can_view, (infer_stack(snapshot.cluster, name), *recorded)))


def check_data_update(snapshot: Snapshot, scope: Scope, after: Secret | Config) -> None:
    """Raise Forbidden for a data change to a secret or config that a restricted consumer uses.

    The data could be a script that the consumer runs.
    """
    kind = Kind.SECRET if isinstance(after, Secret) else Kind.CONFIG
    before, name = snapshot.get(kind, after.id), after.spec.name
    # Label changes and newly created objects cannot affect any service.
    if not isinstance(before, Secret | Config) or before.spec.data == after.spec.data:
        return
    if kind is Kind.CONFIG and name in routes.get_traefik_config_names(snapshot):
        raise Forbidden(
            f"config {name} is in use by HTTP ingress for all hostnames. Only an administrator can modify it",
            code="used_by_cluster",
            kind="config",
            name=name,
        )
    secret_readers = [
        reader for reader in iter_secret_consumers(snapshot) if kind is Kind.SECRET and reader.secret == name
    ]
    for reader in secret_readers:
        if reader.kind is not Kind.SERVICE:
            raise Forbidden(
                f"secret {name} is in use by {reader.owner}. Only an administrator can modify it",
                code="used_by_cluster",
                kind="secret",
                name=name,
            )
    reader_services = [snapshot.services[reader.id] for reader in secret_readers]
    # Some options refer to a secret by name, outside the spec's secret references.
    for service in (*reader_services, *_find_referencing_services(snapshot, (kind, after.id))):
        if not scope.can_modify(get_object_stack(snapshot.cluster, service)):
            raise Forbidden(
                f"{kind} {name} is in use by a service outside your stacks. Only an administrator can "
                "modify it",
                code="used_by_other_team",
                kind=kind,
                name=name,
            )
        for template in _list_templates(snapshot, service):
            for reason, message in _find_template_violations(snapshot, scope, template):
                raise Forbidden(
                    f"{kind} {name} is in use by restricted service {service.spec.name}: {message}. Only an "
                    f"administrator can modify this {kind}",
                    code="restricted_service",
                    reason=reason,
                    service=service.spec.name,
                    kind=kind,
                    name=name,
                )


def check_volume_access(
    snapshot: Snapshot, scope: Scope, name: str, former_stacks: Collection[str] = ()
) -> None:
    """Raise NotFound or Forbidden unless the user could mount the volume in their own service.

    A restricted service's volume could hold its secrets, or a script that it runs. For the source of a
    backup, `former_stacks` are the stacks that the backup records.
    """
    if not can_view_volume(snapshot, scope, name) or not all(map(scope.can_view, former_stacks)):
        raise NotFound(f"get {name}: no such volume", kind="volume", name=name)
    for stack in filterfalse(scope.can_modify, (*list_volume_owners(snapshot, name), *former_stacks)):
        raise Forbidden(
            f"volume {name}: you have read-only access to stack {stack}. Ask the team lead or an "
            "administrator for the deploy role",
            code="stack_read_only",
            stack=stack,
        )
    mount = Mount(type="volume", source=name, target="/")
    spec = ServiceSpec(task_template=TaskSpec(container_spec=ContainerSpec(mounts=(mount,))))
    for reason, message in _find_shared_volume_violations(snapshot, scope, spec, before=None):
        raise Forbidden(
            f"{message}. Only an administrator can access this volume's data",
            code="restricted_volume",
            reason=reason,
            volume=name,
        )


def _find_referencing_services(snapshot: Snapshot, reference: Reference) -> Iterator[Service]:
    """Yield the services whose current or previous spec references a secret or config.

    Tasks with the previous spec may still be running.
    """
    for service in snapshot.services.values():
        specs = (service.spec, service.previous_spec)
        if any(spec is not None and reference in get_spec_references(spec) for spec in specs):
            yield service


def _list_templates(snapshot: Snapshot, service: Service) -> list[Template]:
    """Return a service's current and previous task templates."""
    return [
        snapshot.templates[service.id, version] for version in snapshot.template_versions.get(service.id, ())
    ]


def _find_template_violations(snapshot: Snapshot, scope: Scope, template: Template) -> Iterator[Violation]:
    labels = {STACK_LABEL: template.service_labels.get(STACK_LABEL, "")}
    spec = ServiceSpec(name=template.service_name, labels=labels, task_template=template.spec)
    extensions = Extensions(
        devices=template.devices, device_requests=template.device_requests, run=template.run
    )
    return _find_privilege_violations(snapshot, scope, spec, extensions, reveal_names=False)


# -- policy violations ---------------------------------------------------------------------------------------
def _find_privilege_violations(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, extensions: Extensions, *, reveal_names: bool = True
) -> Iterator[Violation]:
    """Yield the privileges that would give the containers access outside the user's stacks.

    Unset `reveal_names` if the user did not supply the spec, so that messages omit the names of referenced
    objects.
    """
    task, container = spec.task_template, spec.task_template.container
    bind_sources = {mount.source for mount in container.mounts if mount.type == "bind"}
    for access in find_access_outside_allowlist(snapshot, spec, extensions):
        has_alternative = reveal_names and access.path in bind_sources
        hint = _HOST_PATH_HINT if has_alternative else ""
        yield Violation("host_access", f"{access.description} grants host access{hint}")
    if list_lan_networks(snapshot, task):
        yield Violation("host_access", "a macvlan network lets a task act as any device on the LAN")
    yield from _find_disallowed_fields(task, _ALLOWED_TASK_FIELDS)
    yield from _find_disallowed_fields(
        container, _ALLOWED_CONTAINER_FIELDS | {"oom_score_adj"}
    )  # matters only for quotas
    for device in extensions.device_requests:
        if not _is_gpu(device):
            yield Violation("device", f"device {device.driver or ' '.join(device.device_ids)} is restricted")
    if task.runtime not in ("", "container"):
        yield Violation("runtime", f"runtime {task.runtime} is restricted")
    for option in (extensions.run or RunOptions()).security_opt:
        if not _ALLOWED_SECURITY_OPT.fullmatch(option):
            yield Violation("security_opt", f"security-opt {option} is restricted")
    yield from _find_label_controllers(snapshot, spec)
    yield from _find_foreign_references(snapshot, scope, spec, reveal_names=reveal_names)
    privileges = container.privileges or Privileges()
    if privileges.credential_spec is not None:
        yield Violation("credential_spec", "credential specs are restricted")
    if privileges.selinux_context not in (None, SELinuxContext()):
        yield Violation("selinux_context", "custom SELinux contexts are restricted")
    for mount in container.mounts:
        if not _is_uploaded_content(scope, spec, mount):
            yield from _find_mount_violations(snapshot, scope, spec.name, mount)
    yield from _find_foreign_volumes(snapshot, scope, spec)


def _find_foreign_references(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, *, reveal_names: bool
) -> Iterator[Violation]:
    names = {file_id: name for _, file_id, name in _iter_secrets_and_configs(spec.task_template)}
    for kind, reference in sorted(get_spec_references(spec)):
        # References are not resolved yet, so they may be names or IDs.
        item = snapshot.get(kind, reference) or snapshot.get_by_name(kind, reference)
        if isinstance(item, Network):
            is_allowed = is_shared_network(item) or scope.can_modify(get_object_stack(snapshot.cluster, item))
        else:
            is_allowed = isinstance(item, Secret | Config) and can_mount_file(snapshot.cluster, scope, item)
        if not is_allowed:
            display_name = names.get(reference)
            # Clients send network IDs. Show the name if the user can view the network.
            if isinstance(item, Network) and scope.can_view(get_object_stack(snapshot.cluster, item)):
                display_name = item.spec.name
            name = f"{kind} {display_name or reference}" if reveal_names else f"a referenced {kind}"
            yield Violation("foreign_reference", f"{name} is not in your stacks")
        elif isinstance(item, Secret) and is_local_files_secret(item.spec.name, item.spec.data):
            # It holds an administrator's registry logins, and values that no service of the team gets.
            yield Violation("foreign_reference", f"secret {item.spec.name} belongs to a Git sync")


def _is_uploaded_content(scope: Scope, spec: ServiceSpec, mount: Mount) -> bool:
    """Return True for a mount of files or a build that were uploaded with the service's own project."""
    stack = spec.labels.get(STACK_LABEL, "")
    image = f"{directory_image_repository(stack)}:{directory_image_tag(mount.source)}"
    is_build = has_build_tag(mount.source) and mount.source.rpartition(":")[0] == format_upload_repository(
        stack
    )
    return mount.type == "image" and (mount.source == image or is_build) and scope.can_modify(stack)


def _find_option_violations(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, extensions: Extensions
) -> Iterator[Violation]:
    """Yield options that members may not set, even though they grant the containers no extra access."""
    task, container = spec.task_template, spec.task_template.container
    yield from _find_disallowed_fields(spec, _ALLOWED_SERVICE_FIELDS)
    yield from _find_disallowed_fields(container, _ALLOWED_CONTAINER_FIELDS)
    yield from _find_disallowed_fields(
        extensions, _ALLOWED_EXTENSIONS | {"devices"}
    )  # `find_host_access` checks devices
    yield from _find_disallowed_fields(extensions.run or RunOptions(), _ALLOWED_RUN_OPTIONS)
    for image in filter(is_upload_name, (container.image, *(hook.image for hook in extensions.pre_start))):
        if not is_upload_of(resolve_stack(snapshot.cluster, spec.name, spec.labels), image):
            yield Violation("foreign_reference", f"image {strip_digest(image)} belongs to another stack")
    if task.log_driver is not None and not scope.can_use(identify_log_destination(task.log_driver)):
        if task.log_driver.name not in _ALLOWED_LOG_DRIVERS:
            yield Violation("log_driver", f"log driver {task.log_driver.name} is restricted")
        for name in sorted(task.log_driver.options.keys() - _ALLOWED_LOG_OPTIONS):
            yield Violation("log_option", f"log option {name} is restricted")
    web = extensions.web or Web()
    for name in filter(None, (web.auth, web.cert)):
        secret = snapshot.get_by_name(Kind.SECRET, name)
        if not isinstance(secret, Secret) or not can_mount_file(snapshot.cluster, scope, secret):
            yield Violation("foreign_reference", f"secret {name} is not in your stacks")
    login = web.login
    if login is not None and not login.accounts and is_other_team_service(snapshot, scope, login.service):
        yield Violation("foreign_reference", f"service {login.service} is not in your stacks")
    for dependency in extensions.depends_on:
        if not scope.can_modify(resolve_service_stack(snapshot, dependency.service)):
            yield Violation("foreign_reference", f"service {dependency.service} is not in your stacks")
    for mount in container.mounts:
        driver = mount.driver
        if driver is not None and (driver.name not in ("", "local") or driver.options):
            yield Violation(
                "volume_driver",
                f"volume {mount.source or mount.target} uses a custom driver or driver options",
            )


def identify_log_destination(driver: LogDriver) -> str:
    """Return a digest of what members may not choose in a log driver, or "" if there is nothing."""
    options = sorted(item for item in driver.options.items() if item[0] not in _ALLOWED_LOG_OPTIONS)
    if driver.name in _ALLOWED_LOG_DRIVERS and not options:
        return ""
    return hashlib.sha256(msgspec.json.encode((driver.name, options))).hexdigest()[:32]


def _is_gpu(device: DeviceRequest) -> bool:
    """Return True for a GPU request, made with `--gpus` or a CDI name such as `nvidia.com/gpu=all`."""
    if device.driver == "cdi":
        return bool(device.device_ids) and all(map(_CDI_GPU.fullmatch, device.device_ids))
    return device.driver in ("", "nvidia") and all("gpu" in kinds for kinds in device.capabilities or ((),))


def _iter_secrets_and_configs(task: TaskSpec) -> Iterator[tuple[Kind, Id, str]]:
    """Yield (kind, ID, name) for each secret and config of a task."""
    for secret in task.container.secrets:
        yield Kind.SECRET, secret.secret_id, secret.secret_name
    for config in task.container.configs:
        yield Kind.CONFIG, config.config_id, config.config_name


def _find_disallowed_fields(
    options: ServiceSpec | TaskSpec | ContainerSpec | Extensions | RunOptions, allowed: Collection[str]
) -> Iterator[Violation]:
    """Yield a violation for each field that is set but not in `allowed`."""
    for name in options.__struct_fields__:
        if name not in allowed and getattr(options, name) not in (None, "", 0, False, (), {}):
            yield Violation("option", f"option {name.replace('_', '-')} is restricted")


def _find_label_controllers(snapshot: Snapshot, spec: ServiceSpec) -> Iterator[Violation]:
    """Yield a violation if the image is a controller that reads all service labels, such as Traefik.

    Shoal stops acting on those labels while such a controller runs, so a team could change other teams'
    hostnames or replica counts.
    """
    for subject, is_controller in (
        ("hostnames", snapshot.settings.get(TRAEFIK_LABELS) == "true" and routes.is_traefik(spec)),
        ("replica counts", is_external_autoscaler(spec)),
        ("schedules", cronjob.is_cronjob_service(spec)),
    ):
        if is_controller:
            yield Violation(
                "label_controller",
                f"the image runs a controller that manages the {subject} of all services through their "
                "labels",
            )


def _find_mount_violations(
    snapshot: Snapshot, scope: Scope, service: str, mount: Mount
) -> Iterator[Violation]:
    """Yield a violation for a disallowed mount type or volume name.

    Volumes are identified only by name, so the name must be prefixed with one of the user's stacks. For a
    templated name, the literal prefix is checked.
    """
    if mount.type in ("bind", "tmpfs"):
        return  # `find_host_access` checks bind mounts
    if mount.type != "volume":
        yield Violation("mount_type", f"mount type {mount.type} is restricted")
        return
    source = _expand_mount_source(mount, service)
    # Anonymous volumes are created per task and cannot contain another team's data.
    if not source:
        return
    prefix, is_template, _ = source.partition("{{")
    # The node expands the template, so `shop{{.Task.Slot}}` could resolve to a volume of stack `shop2`.
    stack = infer_stack(snapshot.cluster, prefix)
    longer_patterns = [
        pattern
        for pattern in get_stack_patterns(snapshot.cluster)
        if get_literal_prefix(pattern).startswith(prefix)
    ]
    is_within_stack = prefix.startswith(f"{stack}_") and all(map(scope.can_modify, longer_patterns))
    if not scope.can_modify(stack) or (is_template and not is_within_stack):
        yield Violation(
            "volume_name",
            f"volume name {mount.source} does not start with one of your stack names and an underscore",
        )


def _find_foreign_volumes(snapshot: Snapshot, scope: Scope, spec: ServiceSpec) -> Iterator[Violation]:
    """Yield a violation if the service could mount a volume that has the user's prefix but another owner."""
    sources = [
        _expand_mount_source(mount, spec.name)
        for mount in spec.task_template.container.mounts
        if mount.type == "volume" and mount.source
    ]
    # Replicas also mount NAME.2, NAME.3 and so on, and anonymous volumes that are named after the service.
    patterns = [rf"{_build_source_pattern(source)}(\.\d+)?" for source in sources]
    matcher = re.compile("|".join([*patterns, rf"{re.escape(spec.name)}\.[^_]+_.*"]))
    reported = (node.description.volume_stacks for node in snapshot.nodes.values())
    for name in filter(matcher.fullmatch, chain(sources, snapshot.volumes, *reported)):
        inferred, *recorded = list_volume_owners(snapshot, name)
        if scope.can_modify(inferred) and not all(map(scope.can_modify, recorded)):
            subject = f"volume {name}" if name in sources else "a volume that its tasks could mount"
            yield Violation("foreign_volume", f"{subject} belongs to a stack that is not yours")


def _build_source_pattern(source: str) -> str:
    """Return a regular expression for all names that a volume's name or template could expand to."""
    prefix, is_template, _ = source.partition("{{")
    if not is_template:
        return re.escape(source)
    literals = _TASK_PLACEHOLDER.split(source)
    # Any other template can produce arbitrary text. Many wildcards would make matching slow.
    if len(literals) > _MAX_PLACEHOLDERS + 1 or any("{{" in literal for literal in literals):
        return f"{re.escape(prefix)}.*"
    # The earliest match of an inner literal leaves the most for the rest, so no other needs to be tried.
    first, *inner, last = map(re.escape, literals)
    return f"{first}{''.join(f'(?>[^_]*?{literal})' for literal in inner)}[^_]*{last}"


def _mounts_volume(service: Service, source: str) -> bool:
    """Return True if the service mounts the volume, or could if either name is a template."""
    prefix, is_template, _ = source.partition("{{")
    anonymous_prefix = (
        f"{service.spec.name}."  # see `shoal_common.api.services.replicas.anonymous_volume_name`
    )
    if source.startswith(anonymous_prefix):
        return True
    names = [
        _expand_mount_source(mount, service.spec.name)
        for mount in service.spec.task_template.container.mounts
        if mount.type in ("volume", "image")
    ]
    # The replicas of a stateful service, and their sidecars, also mount NAME.2, NAME.3 and so on.
    base, _, number = source.rpartition(".")
    may_be_numbered = service.extensions.stateful or service.extensions.companion_of
    if may_be_numbered and number.isdecimal() and _mounts_volume(service, base):
        return True
    return any(
        name == source
        or (is_template and name.startswith(prefix))
        or ("{{" in name and _can_expand_to(service, name, source))
        for name in names
    )


def _expand_with_wildcards(service: Service, template: str) -> str:
    """Expand a volume name as far as it is the same for all tasks. Raises TemplateError."""
    data = build_template_data(
        service=(service.id, service.spec.name),
        labels=service.spec.labels,
        node=(_WILDCARD, _WILDCARD),
        platform=(_WILDCARD, _WILDCARD),
        task=(_WILDCARD, f"{service.spec.name}.{_WILDCARD}"),
        slot=_WILDCARD,
    )
    return expand_template(template, TemplateContext(data=data), where="mount")


def _can_expand_to(service: Service, template: str, source: str) -> bool:
    """Return True if a service's templated volume name could match `source`, which may also be a template."""
    prefix, is_template, _ = source.partition("{{")
    try:
        patterns = _expand_with_wildcards(service, template).split("_")
    except TemplateError:
        return prefix.startswith(template.partition("{{")[0])
    parts = prefix.split("_")
    if len(parts) > len(patterns) or (len(parts) < len(patterns) and not is_template):
        return False
    for index, (part, pattern) in enumerate(zip(parts, patterns, strict=False), start=1):
        literal, wildcard, _ = pattern.partition(_WILDCARD)
        is_incomplete = is_template and index == len(parts)
        matches = part.startswith(literal) if wildcard else part == literal
        if not matches and not (is_incomplete and literal.startswith(part)):
            return False
    return True


def _expand_mount_source(mount: Mount, service: str) -> str:
    return mount.source.replace(_SERVICE_NAME, service)


def _list_volume_sources(snapshot: Snapshot, spec: ServiceSpec) -> set[str]:
    """Return the names or templates of a service's volumes, including anonymous ones that it inherits."""
    mounts = spec.task_template.container.mounts
    return {
        *(
            _expand_mount_source(mount, spec.name)
            for mount in mounts
            if mount.type == "volume" and mount.source
        ),
        *(owner.name for owner in iter_owned_volumes(snapshot, spec.name) if owner.target),
    }


def list_used_volumes(snapshot: Snapshot, service: Service) -> set[str]:
    """Like `_list_volume_sources`, but expands templates that would otherwise not show their stack."""
    sources = set()
    for source in _list_volume_sources(snapshot, service.spec):
        prefix, is_template, _ = source.partition("{{")
        name = source
        if is_template and "_" not in prefix:
            with suppress(TemplateError):
                name = _expand_with_wildcards(service, source).replace(_WILDCARD, "{{.Task.ID}}")
        sources.add(name)
    return sources


def format_anonymous_template(service_name: str) -> str:
    """Return the template that stands for the anonymous volumes of all of a service's replicas."""
    return service_name + ".{{anonymous}}"


def select_mounted_volumes(snapshot: Snapshot, service: Service, names: Collection[str]) -> set[str]:
    """Return the names or templates that the service's tasks mount in some slot or on some node.

    Unlike `_may_be_same_volume`, this errs towards no match: `shop_{{.Task.Slot}}` never mounts `shop_keys`.
    """
    sources = {*list_used_volumes(snapshot, service), format_anonymous_template(service.spec.name)}
    patterns = set(map(re.escape, sources))
    for source in _list_volume_sources(snapshot, service.spec):
        for node in snapshot.nodes.values() if "{{" in source else ():
            slot = _WILDCARD if service.spec.mode.replicated else node.id
            data = build_template_data(
                service=(service.id, service.spec.name),
                labels=service.spec.labels,
                node=(node.id, snapshot.hostname_of(node.id)),
                platform=("linux", node.description.platform.architecture),
                task=("{{", "{{"),  # no other task has the same ID
                slot=slot,
            )
            with suppress(TemplateError):
                literals = expand_template(source, TemplateContext(data=data), where="mount").split(_WILDCARD)
                if len(literals) <= _MAX_PLACEHOLDERS + 1:
                    patterns.add(r"[1-9]\d{0,9}".join(map(re.escape, literals)))
    matcher = re.compile(rf"({'|'.join(sorted(patterns))})(\.\d+)?")
    return set(filter(matcher.fullmatch, names))


def _may_be_same_volume(first: str, second: str) -> bool:
    """Return True if two names or templates could refer to one volume, or to the replicas of one."""
    if "{{" in first and "{{" in second:
        first, second = first.partition("{{")[0], second.partition("{{")[0]
        return first.startswith(second) or second.startswith(first)
    return any(
        re.fullmatch(rf"{_build_source_pattern(source)}(\.\d+)?", name)
        for source, name in ((first, second), (second, first))
    )


def _find_reserved_volumes(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, before: Service | None
) -> Iterator[Violation]:
    """Yield violations for new mounts of volumes that a restricted service left behind."""
    reserved = [
        name
        for name, stacks in get_teams(snapshot.cluster).reserved_volumes.items()
        if not stacks or not all(map(scope.can_modify, stacks))
    ]
    if not reserved:
        return
    if before is None and format_anonymous_template(spec.name) in reserved:
        yield Violation(
            "reserved_volume",
            f"service {spec.name} would inherit the anonymous volumes of a restricted service with the same "
            "name. Choose another name, or ask an administrator to deploy this service",
        )
    existing = (
        set()
        if before is None
        else _select_unchanged(_list_volume_sources(snapshot, before.spec), before, spec)
    )
    for source in sorted(_list_volume_sources(snapshot, spec) - existing):
        if any(_may_be_same_volume(source, name) for name in reserved):
            yield Violation(
                "reserved_volume",
                f"volume {source} may hold the data of a restricted service that used it. Choose another "
                "name, or ask an administrator to deploy one of your services with this volume",
            )


def _select_unchanged(sources: Collection[str], before: Service, spec: ServiceSpec) -> set[str]:
    """Return the sources that name the same volumes after an update. A label can change a templated name."""
    after, unchanged = replace(before, spec=spec), set[str]()
    for source in sources:
        with suppress(TemplateError):
            if _expand_with_wildcards(before, source) == _expand_with_wildcards(after, source):
                unchanged.add(source)
    return unchanged


def _find_shared_volume_violations(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, before: Service | None
) -> Iterator[Violation]:
    """Yield violations for new mounts of volumes used by a restricted or another team's service.

    That service might execute the volume's contents. Existing mounts are exempt, because an administrator may
    have attached such a service to back them up.
    """
    mounts_before = () if before is None else before.spec.task_template.container.mounts
    sources_before = {mount.source for mount in mounts_before}
    existing_sources = set() if before is None else _select_unchanged(sources_before, before, spec)
    for mount in spec.task_template.container.mounts:
        if mount.type not in ("volume", "image") or not mount.source or mount.source in existing_sources:
            continue
        for other in snapshot.services.values():
            if before is not None and other.id == before.id:
                continue
            if not _mounts_volume(other, _expand_mount_source(mount, spec.name)):
                continue
            if not scope.can_modify(get_object_stack(snapshot.cluster, other)):
                yield Violation("foreign_volume", f"volume {mount.source} is in use by another team")
            for _, message in _find_privilege_violations(
                snapshot, scope, other.spec, other.extensions, reveal_names=False
            ):
                yield Violation(
                    "shared_volume",
                    f"volume {mount.source} is shared with restricted service {other.spec.name}: {message}",
                )
    yield from _find_reserved_volumes(snapshot, scope, spec, before)
