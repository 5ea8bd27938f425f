"""Every member of what a user sends was judged once: whether it reaches beyond the stacks of a team."""

from collections.abc import Iterator
from typing import Any, get_args, get_type_hints

import msgspec

from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ConfigSpec, ContainerSpec, NetworkSpec, SecretSpec, ServiceSpec, TaskSpec

CHECKED = (ServiceSpec, TaskSpec, ContainerSpec, Extensions, RunOptions)
"""`manager.access.teams.services` refuses those of their members that it does not know."""
JUDGED = {
    "Autoscale": "min max cpu memory connections test target per_task up_after down_after host",
    "BindOptions": "propagation non_recursive create_mountpoint read_only_non_recursive read_only_force_recursive",
    "ConfigFrom": "network",
    "ConfigReference": "file runtime config_id config_name data_version",
    "ConfigSpec": "name labels data templating",
    "CredentialSpec": "config file registry",
    "DNSConfig": "nameservers search options",
    "Dependency": "service condition",
    "Device": "path_on_host path_in_container cgroup_permissions",
    "DeviceRate": "path rate",
    "DeviceRequest": "driver count device_ids capabilities options",
    "DeviceWeight": "path weight",
    "DiscreteResource": "kind value",
    "DriverConfig": "name options",
    "EndpointSpec": "mode ports",
    "FileTarget": "name uid gid mode",
    "GenericResource": "named_resource_spec discrete_resource_spec",
    "GlobalJobMode": "",
    "GlobalMode": "",
    "HealthConfig": "test interval timeout retries start_period start_interval",
    "Hook": "command args image user dir env",
    "IPAM": "driver options config",
    "IPAMConfig": "subnet ip_range gateway auxiliary_addresses",
    "ImageOptions": "subpath",
    "Limits": "nano_cpus memory_bytes pids",
    "LogDriver": "name options",
    "Mount": "type source target read_only consistency bind_options volume_options image_options tmpfs_options",
    "NamedResource": "kind value",
    "NetworkAttachmentConfig": "target aliases driver_opts",
    "NetworkSpec": "name labels driver scope internal attachable ingress enable_ipv4 enable_ipv6 ipam options config_from",
    "Placement": "constraints preferences max_replicas platforms",
    "PlacementPreference": "spread",
    "Platform": "architecture os",
    "PortConfig": "name protocol target_port published_port publish_mode host_ip",
    "Privileges": "credential_spec selinux_context seccomp app_armor no_new_privileges",
    "Readiness": "test interval timeout retries host",
    "ReplicatedJobMode": "max_concurrent total_completions",
    "ReplicatedMode": "replicas",
    "Reservations": "nano_cpus memory_bytes generic_resources",
    "Resources": "limits reservations",
    "RestartPolicy": "condition delay max_attempts window",
    "RuntimeTarget": "",
    "SELinuxContext": "disable user role type level",
    "Schedule": "expression timezone overlap deadline keep",
    "SecretReference": "file secret_id secret_name data_version",
    "SecretSpec": "name labels data driver templating",
    "SecurityProfile": "mode profile",
    "ServiceMode": "replicated global_ replicated_job global_job",
    "SpreadOver": "spread_descriptor",
    "TmpfsOptions": "size_bytes mode options",
    "Ulimit": "name soft hard",
    "UpdateConfig": "parallelism delay failure_action monitor max_failure_ratio order",
    "VolumeOptions": "no_copy labels driver_config subpath",
    "Web": "routes sticky auth cert compress plain login allow rate_limit log strip_prefix headers",
    "WebLogin": "accounts teams service port path free headers page",
    "WebRoute": "host path port protocol to matches rules",
    "WebRules": "port login allow users most strip add request response origins preflight",
}
"""For a new member, decide whether `manager.access.teams` has to refuse it, and then enter it here."""


def structs(of: Any) -> Iterator[type[msgspec.Struct]]:
    for part in get_args(of):
        yield from structs(part)
    if isinstance(of, type) and issubclass(of, msgspec.Struct):
        yield of
        for member in get_type_hints(of).values():
            yield from structs(member)


def test_no_member_is_new() -> None:
    found = {one for root in (*CHECKED, NetworkSpec, SecretSpec, ConfigSpec) for one in structs(root)}
    assert {one.__name__: " ".join(one.__struct_fields__) for one in found if one not in CHECKED} == JUDGED
