"""Export of running services as a stack file, for stacks whose source is unknown. No I/O.

Deploying the exported file is a no-op. Secrets and configs are declared external, because their content is
not included. Variables that look like passwords are replaced by references to the client's environment.
"""

import re
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from shoal_common.api import specs
from shoal_common.api.network.lan import is_lan
from shoal_common.api.objects import DeployedService, Network
from shoal_common.api.secret_references import FileReference as Reference
from shoal_common.api.services.extensions import Extensions
from shoal_common.text import images
from shoal_common.text.units import Bytes, Duration, format_cpus
from stack_specs import model
from stack_specs.bind_recursive import BIND_RECURSIVE_FIELDS
from stack_specs.model import External, Stack
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL, scope_name
from stack_specs.options.export_options import export_x_shoal
from stack_specs.ports import Port
from stack_specs.writing.redact import SecretPredicate, is_likely_secret
from stack_specs.writing.render import RawTemplate, render_stack

_EXTERNAL = External(external=True)
_INVALID_KEY_CHARS = re.compile(r"[^a-zA-Z0-9._-]+")
_INVALID_VARIABLE_CHARS = re.compile(r"\W", re.ASCII)
_DEFAULT_FILE_MODE = 0o444


def export_stack_file(
    stack: str,
    services: Iterable[DeployedService],
    networks: Iterable[Network],
    is_secret: SecretPredicate = is_likely_secret,
) -> str:
    """Return stack file YAML for the services.

    `networks` must include every network that they use. `is_secret` selects the variables to redact.
    """
    exporter = _StackExporter(
        stack,
        is_secret,
        sorted(services, key=lambda service: service.spec.name),
        {network.id: network for network in networks},
    )
    text = render_stack(exporter.build_stack())
    # Notes are collected during the export, so read them afterwards.
    notes = "".join(exporter.notes)
    return (
        f"# Generated from the running services, because the original file is not available.\n{notes}{text}"
    )


class _StackExporter:
    """Converts services to the stack model and collects the resources that they use."""

    def __init__(
        self,
        stack: str,
        is_secret: SecretPredicate,
        services: Sequence[DeployedService],
        networks: Mapping[str, Network],
    ) -> None:
        self._stack = stack
        self._is_secret = is_secret
        self._services = services
        self._networks_by_id = networks
        self._names_by_key: dict[tuple[str, str], str] = {}
        """Object name by (kind, key), to detect key collisions."""
        self._redacted_values: dict[str, str] = {}
        """Redacted values by the variable name that replaces them."""
        names = [service.spec.name for service in services]
        # Assign service keys first, because service options refer to them.
        self._service_keys = {name: self._assign_key("service", name) for name in names}
        self._networks: dict[str, model.Network] = {}
        self._volumes: dict[str, model.Volume] = {}
        self._files: dict[str, dict[str, model.FileObject]] = {"secret": {}, "config": {}}
        self.notes: list[str] = []
        """Header comments for the file."""

    def build_stack(self) -> Stack:
        # This also fills in the networks, volumes, secrets and configs used below.
        services = tuple(self._export_service(service.spec, service.extensions) for service in self._services)
        if self._networks.get("default") == model.Network():
            del self._networks["default"]  # declared implicitly
        return Stack(
            # `dump` raises the version if a key requires it.
            version="3.8",
            services=services,
            networks=self._networks,
            volumes=self._volumes,
            secrets=self._files["secret"],
            configs=self._files["config"],
            extras={},
            documents=(),
        )

    def _assign_key(self, kind: str, name: str) -> str:
        """Return an object's key: its name without the stack prefix, if unique. Keys cannot contain
        templates.
        """
        short_name = name.removeprefix(f"{self._stack}_") or name
        short_key = _INVALID_KEY_CHARS.sub("-", short_name)
        # On a collision, later objects fall back to their full name.
        if self._names_by_key.setdefault((kind, short_key), name) == name:
            return short_key
        return _INVALID_KEY_CHARS.sub("-", name)

    # -- services --------------------------------------------------------------------------------------------
    def _export_service(self, spec: specs.ServiceSpec, extensions: Extensions) -> model.Service:
        """Convert a service and declare the resources that it uses."""
        name, task = self._service_keys[spec.name], spec.task_template
        container = task.container
        self._note_omitted_settings(name, container)
        dns = container.dns_config or specs.DNSConfig()
        short_tmpfs = [mount for mount in container.mounts if _needs_short_form(mount)]
        long_mounts = [mount for mount in container.mounts if mount not in short_tmpfs]
        grace = container.stop_grace_period
        options = export_x_shoal(extensions, self._service_keys)
        return model.Service(
            name=name,
            image=_export_image(container.image, spec.labels.get(STACK_IMAGE_LABEL, "")),
            # The API's Command is Compose's entrypoint, and Args is its command.
            entrypoint=container.command,
            command=container.args,
            environment=dict(self._export_variable(name, text) for text in container.env),
            labels=_drop_labels(container.labels, NAMESPACE_LABEL),
            deploy=_export_deploy(spec),
            hostname=container.hostname,
            extra_hosts=tuple(map(_format_extra_host, container.hosts)),
            dns=dns.nameservers,
            dns_search=dns.search,
            healthcheck=_export_healthcheck(container.healthcheck),
            working_dir=container.dir,
            user=container.user,
            volumes=tuple(map(self._export_mount, long_mounts)),
            tmpfs=tuple(map(_format_tmpfs, short_tmpfs)),
            stop_signal=container.stop_signal,
            stop_grace_period=Duration(grace) if grace is not None else None,
            tty=container.tty,
            stdin_open=container.open_stdin,
            read_only=container.read_only,
            secrets=tuple(map(self._export_reference, container.secrets)),
            # A config with a runtime target is the credential spec, not a mounted file.
            configs=tuple(
                self._export_reference(config) for config in container.configs if config.runtime is None
            ),
            credential_spec=self._export_credential_spec(container),
            isolation=container.isolation,
            init=container.init,
            sysctls=container.sysctls,
            cap_add=container.capability_add,
            cap_drop=container.capability_drop,
            ulimits={ulimit.name: _export_ulimit(ulimit) for ulimit in container.ulimits},
            oom_score_adj=container.oom_score_adj,
            logging=_export_logging(task.log_driver),
            networks=self._export_attachments(name, task.networks),
            ports=tuple(map(_export_port, spec.endpoint_spec.ports if spec.endpoint_spec else ())),
            extras={"x-shoal": options} if options else {},
        )

    def _note_omitted_settings(self, name: str, container: specs.ContainerSpec) -> None:
        """Add a header comment listing the settings that a stack file cannot express."""
        omitted = []
        if container.groups:
            omitted.append("groups")
        if container.dns_config and container.dns_config.options:
            omitted.append("DNS options")
        privileges = container.privileges
        if privileges and replace(privileges, credential_spec=None) != specs.Privileges():
            omitted.append("privileges")
        if omitted:
            settings = ", ".join(omitted)
            self.notes.append(
                f"# Service {name} has settings that a stack file cannot express: {settings}.\n"
            )

    def _export_variable(self, service: str, text: str) -> tuple[str, str | None]:
        """Return a variable's name and value, replacing a secret value with a `${NAME?...}` reference."""
        name, equals, value = text.partition("=")
        if not equals:
            return name, None
        if not self._is_secret(name, value):
            return name, value
        variable = _INVALID_VARIABLE_CHARS.sub("_", name)
        if (
            self._redacted_values.setdefault(variable, value) != value
        ):  # another service uses a different value
            variable = _INVALID_VARIABLE_CHARS.sub("_", f"{service}_{name}").upper()
        return name, RawTemplate(f"${{{variable}?value was redacted}}")

    # -- resources used by services --------------------------------------------------------------------------
    def _export_reference(self, reference: Reference) -> model.FileReference:
        """Convert a secret or config reference and declare the object as external."""
        key, file = self._assign_key(reference.kind, reference.name), reference.file
        # The API never returns secret data, so the file must refer to the existing object.
        self._files[reference.kind.value][key] = model.FileObject(external=_EXTERNAL, name=reference.name)
        if file is None:
            return model.FileReference(source=key)
        return model.FileReference(
            source=key,
            target=_omit_default(key, file.name),
            uid=_omit_default("0", file.uid),
            gid=_omit_default("0", file.gid),
            mode=file.mode if file.mode != _DEFAULT_FILE_MODE else None,
        )

    def _export_credential_spec(self, container: specs.ContainerSpec) -> model.CredentialSpec:
        spec = container.privileges and container.privileges.credential_spec
        if not spec:
            return model.CredentialSpec()
        key = ""
        for config in container.configs:
            if config.runtime is not None:
                key = self._export_reference(config).source
                break
        return model.CredentialSpec(config=key, file=spec.file, registry=spec.registry)

    def _export_attachments(
        self, service: str, attachments: Sequence[specs.NetworkAttachmentConfig]
    ) -> dict[str, model.ServiceNetwork | None]:
        """Convert a service's network attachments and declare the networks."""
        networks: dict[str, model.ServiceNetwork | None] = {}
        for attachment in attachments:
            # The spec refers to networks by ID, the file by name.
            network = self._networks_by_id.get(attachment.target)
            key = self._assign_key("network", network.spec.name if network else attachment.target)
            self._networks[key] = self._export_network(key, network, attachment.target)
            networks[key] = None
            # The service name is an implicit alias.
            aliases = tuple(alias for alias in attachment.aliases if alias != service)
            if aliases or attachment.driver_opts:
                options = attachment.driver_opts or None
                networks[key] = model.ServiceNetwork(aliases=aliases, driver_opts=options)
        # Services join the default network implicitly.
        if networks == {"default": None}:
            return {}
        return networks

    def _export_network(self, key: str, network: Network | None, target: str) -> model.Network:
        """Return the network's definition, or an external declaration if the stack does not own it."""
        if network is None:
            return model.Network(external=_EXTERNAL, name=target)
        spec = network.spec
        if spec.labels.get(NAMESPACE_LABEL) != self._stack:
            return model.Network(external=_EXTERNAL, name=spec.name)
        return model.Network(
            name=_omit_default(scope_name(self._stack, key), spec.name),
            driver=_omit_default("overlay", spec.driver),
            driver_opts=spec.options or None,
            internal=spec.internal,
            attachable=spec.attachable,
            enable_ipv6=spec.enable_ipv6,
            labels=_drop_labels(spec.labels, NAMESPACE_LABEL),
            ipam=_export_ipam(spec),
        )

    def _export_mount(self, mount: specs.Mount) -> model.Mount:
        """Convert a mount and declare its volume."""
        volume = mount.volume_options or specs.VolumeOptions()
        source = mount.source
        if mount.type == "volume" and source:
            source = self._assign_key("volume", source)
            self._volumes[source] = self._export_volume(source, mount.source, volume)
        volume_options = None
        if volume.no_copy or volume.subpath:
            volume_options = model.VolumeOptions(nocopy=volume.no_copy, subpath=volume.subpath)
        tmpfs = mount.tmpfs_options
        return model.Mount(
            type=mount.type,
            source=source,
            target=mount.target,
            read_only=mount.read_only,
            consistency=mount.consistency,
            bind=_export_bind_options(mount.bind_options),
            volume=volume_options,
            tmpfs=model.TmpfsOptions(size=tmpfs.size_bytes, mode=tmpfs.mode) if tmpfs is not None else None,
        )

    def _export_volume(self, key: str, name: str, options: specs.VolumeOptions) -> model.Volume:
        if options.labels.get(NAMESPACE_LABEL) != self._stack:
            return model.Volume(external=_EXTERNAL, name=name)
        driver = options.driver_config or specs.DriverConfig()
        return model.Volume(
            name=_omit_default(scope_name(self._stack, key), name),
            driver=driver.name,
            driver_opts=driver.options or None,
            labels=_drop_labels(options.labels, NAMESPACE_LABEL),
        )


# -- shared helpers ------------------------------------------------------------------------------------------
def _omit_default(default: str, value: str) -> str:
    """Return the value, or "" if it equals the default."""
    return "" if value == default else value


def _drop_labels(labels: specs.Labels, *names: str) -> dict[str, str]:
    return {name: value for name, value in labels.items() if name not in names}


def _to_optional_duration(nanoseconds: int | None) -> Duration | None:
    return Duration(nanoseconds) if nanoseconds is not None else None


# -- networks and mounts -------------------------------------------------------------------------------------
def _export_ipam(spec: specs.NetworkSpec) -> model.Ipam:
    ipam = spec.ipam
    if ipam is None or ipam == specs.IPAM():
        return model.Ipam()
    subnets = tuple(
        model.Subnet(
            subnet=pool.subnet,
            gateway=pool.gateway,
            ip_range=pool.ip_range,
            aux_addresses=pool.auxiliary_addresses or None,
        )
        if is_lan(spec)
        else model.Subnet(subnet=pool.subnet)
        for pool in ipam.config
    )
    return model.Ipam(driver=ipam.driver, config=subnets)


def _export_bind_options(options: specs.BindOptions | None) -> model.BindOptions | None:
    if options is None:
        return None
    flags = {
        "NonRecursive": options.non_recursive,
        "ReadOnlyNonRecursive": options.read_only_non_recursive,
        "ReadOnlyForceRecursive": options.read_only_force_recursive,
    }
    modes = [mode for mode, field in BIND_RECURSIVE_FIELDS.items() if flags.get(field)]
    return model.BindOptions(
        propagation=options.propagation,
        create_host_path=options.create_mountpoint,
        recursive=modes[0] if modes else "",
    )


def _needs_short_form(mount: specs.Mount) -> bool:
    """Return True for a tmpfs mount whose options only the `tmpfs` key can express."""
    return mount.tmpfs_options is not None and bool(mount.tmpfs_options.options)


def _format_tmpfs(mount: specs.Mount) -> str:
    """Format a tmpfs mount in short syntax."""
    tmpfs = mount.tmpfs_options or specs.TmpfsOptions()
    options = ["ro"] if mount.read_only else []
    options += map("=".join, tmpfs.options)
    if tmpfs.size_bytes:
        options.append(f"size={tmpfs.size_bytes}")
    if tmpfs.mode:
        options.append(f"mode={tmpfs.mode:o}")
    return f"{mount.target}:{','.join(options)}"


# -- containers ----------------------------------------------------------------------------------------------
def _export_image(image: str, original: str) -> str:
    """Return the image as written in the original file, unless the service's image has since changed."""
    image = images.without_digest(image)
    is_unchanged = bool(original) and images.without_digest(images.with_default_tag(original)) == image
    if is_unchanged:
        return original
    return image


def _format_extra_host(line: str) -> str:
    """Convert an /etc/hosts line to HOST:ADDRESS."""
    address, _, host = line.partition(" ")
    return f"{host}:{address}"


def _export_ulimit(ulimit: specs.Ulimit) -> model.Ulimit:
    """Convert a ulimit, using a single number if the soft and hard limits are equal."""
    if ulimit.soft == ulimit.hard:
        return model.Ulimit(single=ulimit.soft)
    return model.Ulimit(soft=ulimit.soft, hard=ulimit.hard)


def _export_healthcheck(check: specs.HealthConfig | None) -> model.HealthCheck | None:
    if check is None:
        return None
    if check.test == ("NONE",):
        return model.HealthCheck(disable=True)
    # In Docker, 0 is equivalent to unset: the image's value applies.
    return model.HealthCheck(
        test=check.test,
        interval=_to_optional_duration(check.interval or None),
        timeout=_to_optional_duration(check.timeout or None),
        retries=check.retries or None,
        start_period=_to_optional_duration(check.start_period or None),
        start_interval=_to_optional_duration(check.start_interval or None),
    )


def _export_logging(driver: specs.LogDriver | None) -> model.Logging | None:
    if driver is None:
        return None
    return model.Logging(driver=driver.name, options=driver.options or None)


def _export_port(port: specs.PortConfig) -> Port:
    return Port(
        mode=port.publish_mode, target=port.target_port, published=port.published_port, protocol=port.protocol
    )


# -- deploy section ------------------------------------------------------------------------------------------
def _export_deploy(spec: specs.ServiceSpec) -> model.Deploy:
    mode, replicas = _export_mode(spec)
    task, endpoint = spec.task_template, spec.endpoint_spec
    return model.Deploy(
        mode=mode,
        replicas=replicas,
        labels=_drop_labels(spec.labels, NAMESPACE_LABEL, STACK_IMAGE_LABEL),
        update_config=_export_rollout(spec.update_config),
        rollback_config=_export_rollout(spec.rollback_config),
        resources=_export_resources(task.resources or specs.Resources()),
        restart_policy=_export_restart_policy(task.restart_policy),
        placement=_export_placement(task.placement or specs.Placement()),
        endpoint_mode=_omit_default("vip", endpoint.mode) if endpoint else "",
    )


def _export_mode(spec: specs.ServiceSpec) -> tuple[str, int | None]:
    """Return the mode ("" for replicated) and the replica count."""
    match specs.service_mode(spec):
        case specs.Mode.REPLICATED:
            return "", specs.replica_count(spec)
        case specs.Mode.REPLICATED_JOB:
            job = spec.mode.replicated_job
            return "replicated-job", job.total_completions if job is not None else None
        case specs.Mode.GLOBAL:
            return "global", None
        case specs.Mode.GLOBAL_JOB:
            return "global-job", None


def _export_rollout(config: specs.UpdateConfig | None) -> model.Rollout | None:
    """Convert an update or rollback config."""
    if config is None:
        return None
    return model.Rollout(
        parallelism=config.parallelism,
        delay=Duration(config.delay),
        failure_action=_omit_default("pause", config.failure_action),
        monitor=Duration(config.monitor or 0),
        max_failure_ratio=config.max_failure_ratio,
        order=_omit_default(specs.STOP_FIRST, config.order),
    )


def _export_restart_policy(policy: specs.RestartPolicy | None) -> model.RestartPolicy | None:
    if policy is None:
        return None
    return model.RestartPolicy(
        condition=policy.condition,
        delay=_to_optional_duration(policy.delay),
        max_attempts=policy.max_attempts,
        window=_to_optional_duration(policy.window),
    )


def _export_placement(placement: specs.Placement) -> model.Placement:
    spreads = [preference.spread for preference in placement.preferences if preference.spread]
    return model.Placement(
        constraints=placement.constraints,
        preferences=tuple(model.Preference(spread=spread.spread_descriptor) for spread in spreads),
        max_replicas_per_node=placement.max_replicas,
    )


def _export_resources(resources: specs.Resources) -> model.Resources:
    limits, reserved = resources.limits, resources.reservations
    model_limits = model_reservations = None
    if limits is not None:
        memory = Bytes(limits.memory_bytes)
        model_limits = model.Limits(cpus=_format_cpu_limit(limits.nano_cpus), memory=memory, pids=limits.pids)
    if reserved is not None:
        model_reservations = model.Reservations(
            cpus=_format_cpu_limit(reserved.nano_cpus),
            memory=Bytes(reserved.memory_bytes),
            generic_resources=_export_generic_resources(reserved.generic_resources),
        )
    return model.Resources(limits=model_limits, reservations=model_reservations)


def _format_cpu_limit(nanos: int) -> str:
    """Format nano-CPUs as a CPU count, or "" for no limit."""
    return format_cpus(nanos) if nanos else ""


def _export_generic_resources(
    resources: Iterable[specs.GenericResource],
) -> tuple[model.GenericResource, ...]:
    """Convert discrete generic resources. Stack files cannot express named ones."""
    discrete_resources = []
    for resource in resources:
        count = resource.discrete_resource_spec
        if count is not None:
            discrete_resources.append(model.DiscreteResource(kind=count.kind, value=count.value))
    return tuple(model.GenericResource(discrete_resource_spec=discrete) for discrete in discrete_resources)
