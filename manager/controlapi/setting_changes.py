"""Formats what an update of the swarm, a team, a node or a service has changed, for the audit log. Pure.

Audit entries outlive the settings, so values that may contain credentials are redacted.
"""

import re
from collections.abc import Mapping, Sequence

from msgspec.structs import asdict, replace

from shoal_common.api.access.teams import Team
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.objects import Service
from shoal_common.api.operations.notifications import NOTIFY_LABEL, parse_receivers
from shoal_common.api.specs import SECOND, NodeSpec, TaskSpec, replica_count
from shoal_common.text.escape import escape_control_chars

MAX_VALUE_LENGTH = 120
_PREFIX = "io.shoal."
_MIB = 1 << 20
_CHANGED = "(changed)"


def describe_swarm_changes(before: ClusterSpec, after: ClusterSpec) -> Sequence[str]:
    """Return `name=value` for each changed setting. A removed setting has an empty value."""
    changes = _describe_differences(_swarm_settings(before), _swarm_settings(after))
    # Log driver options, external CA options and user-defined labels may contain tokens.
    if before.task_defaults != after.task_defaults:
        changes.append(f"log-driver={_CHANGED}")
    if before.ca_config.external_cas != after.ca_config.external_cas:
        changes.append(f"external-ca={_CHANGED}")
    for name in sorted(before.labels.keys() | after.labels.keys()):
        value = after.labels.get(name, "")
        if value != before.labels.get(name, ""):
            changes.append(_format_setting(name.removeprefix(_PREFIX), value and _redact_label(name, value)))
    return changes


def describe_team_changes(before: Team, after: Team) -> Sequence[str]:
    """Return `name=value` for each changed stack list or limit."""
    return _describe_differences(_team_settings(before), _team_settings(after))


def describe_node_changes(before: NodeSpec, after: NodeSpec) -> Sequence[str]:
    """Return `name=value` for each changed setting. A removed label has an empty value."""
    old, new = _node_settings(before), _node_settings(after)
    names = (name for name in {**new, **old} if old.get(name) != new.get(name))
    return [_format_setting(name, new.get(name, "")) for name in names]


def describe_service_changes(before: Service, after: Service) -> Sequence[str]:
    """Return the new replicas and image, and the names of the other changes, whose values may be secret."""
    old, new = _service_fields(before), _service_fields(after)
    changed = sorted(name for name in old.keys() | new.keys() if old.get(name) != new.get(name))
    shown = [
        _format_setting(name, str(new.get(name, ""))) for name in ("replicas", "image") if name in changed
    ]
    others = [name for name in changed if name not in ("replicas", "image")]
    return [*shown, _format_setting("changed", ",".join(others))] if others else shown


def describe_receivers(entries: Sequence[str]) -> str:
    """Format notification receivers with the tokens in their URLs redacted."""
    return ",".join(receiver.display_name for receiver in parse_receivers(entries))


def _swarm_settings(spec: ClusterSpec) -> Mapping[str, str]:
    return {
        "autolock": str(spec.encryption_config.auto_lock_managers).lower(),
        "cert-expiry": f"{spec.ca_config.node_cert_expiry / SECOND / 3600:g}h",
        "dispatcher-heartbeat": f"{spec.dispatcher.heartbeat_period / SECOND:g}s",
        "task-history-limit": str(spec.orchestration.task_history_retention_limit),
        **{name.replace("_", "-"): str(value) for name, value in asdict(spec.raft).items()},
    }


def _team_settings(team: Team) -> Mapping[str, str]:
    return {
        "stacks": ",".join(team.stacks),
        "limit-cpu": f"{team.limit_cpu / 1e9:g}",
        "limit-memory": f"{team.limit_memory / _MIB:.10g}MiB",
        "limit-images": f"{team.limit_images / _MIB:.10g}MiB",
        "default-limit-cpu": f"{team.default_limit_cpu / 1e9:g}",
        "default-limit-memory": f"{team.default_limit_memory / _MIB:.10g}MiB",
    }


def _node_settings(spec: NodeSpec) -> Mapping[str, str]:
    labels = {f"label.{name}": value for name, value in sorted(spec.labels.items())}
    return {"name": spec.name, "availability": spec.availability, "role": spec.role, **labels}


def _service_fields(service: Service) -> Mapping[str, object]:
    spec, template = service.spec, service.spec.task_template
    container = template.container
    fields = {
        **asdict(replace(container, env=(), labels={})),
        **asdict(replace(template, container_spec=None)),
        **asdict(replace(spec, task_template=TaskSpec())),
        **asdict(service.extensions),
        "container_labels": container.labels,
    }
    if spec.mode.replicated is not None:
        fields["replicas"] = replica_count(spec)
        del fields["mode"]
    named = {name.replace("_", "-"): value for name, value in fields.items()}
    return named | {f"env.{entry.partition('=')[0]}": entry for entry in container.env}


def _describe_differences(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    return [_format_setting(name, value) for name, value in after.items() if value != before[name]]


def _redact_label(name: str, value: str) -> str:
    if name == NOTIFY_LABEL:
        return describe_receivers(value.split())
    if not name.startswith(_PREFIX) or "\n" in value:
        return _CHANGED
    # Strip the userinfo and query string from URLs.
    return re.sub(r"(//)(?:.*@)?([^?\n]*)|\?.*", r"\1\2", value)


def _format_setting(name: str, value: str) -> str:
    if len(value) > MAX_VALUE_LENGTH:
        value = f"{value[:MAX_VALUE_LENGTH]}..."
    return escape_control_chars(f"{name}={value}")
