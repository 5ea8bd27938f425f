"""What an older leader would ignore in a request is refused by the manager that was asked. This also holds
for later additions to requests.

Each file in `commands_of_levels` has the requests that the versions of that feature level know.
"""

import typing
from pathlib import Path

import msgspec
import pytest
from shoal_common.api.feature_gates import EXTENSION_FEATURES, feature_for_command

from shoal_common.api.commands import Command
from shoal_common.api.features import (
    ACCOUNTS,
    BACKUP_MAINTENANCE,
    CHECKOUT_OPTIONS,
    CONSOLE_FORWARD_AUTH,
    CREDENTIAL_REVOCATION,
    DAMAGED_BACKUPS,
    DATA_VERSIONS,
    DEFAULT_LIMITS,
    DEFERRED_COMMITS,
    DEPLOYMENTS,
    ENV_FILES,
    FILE_REVISIONS,
    FULL_COVERAGE,
    HTTP2_BACKENDS,
    HTTP_REDIRECTS,
    PROBE_HOSTS,
    PROJECT_DIRECTORIES,
    PROJECT_FILES,
    PROJECT_RESTORES,
    RATE_LIMITS,
    REQUEST_LOGS,
    REVISION_ADMINISTRATORS,
    REVISION_DETAILS,
    STATEFUL_SERVICES,
    STICKY_PATHS,
    STOPPED_ATTACHMENTS,
    STORED_VARIABLES,
    SYNC_ADMINISTRATORS,
    SYNC_LOGINS,
    TEAM_ALERTS,
    UPLOAD_QUOTAS,
    VALUE_CHANGES,
    VARIABLE_USES,
    WEB_REWRITES,
    WEB_RULES,
    Feature,
)
from shoal_common.api.specs import StackSpec
from shoal_common.api.stacks.gitops import CHECKOUT_FIELDS
from tests.formats.commands import members

LISTS = sorted((Path(__file__).parent / "commands_of_levels").glob("*.txt"))
MEMBERS: dict[str, Feature | None] = {
    **{f"Extensions {member}": feature for member, feature in EXTENSION_FEATURES.items()},
    "Autoscale host": PROBE_HOSTS,
    "Readiness host": PROBE_HOSTS,
    "ConfigReference data_version": DATA_VERSIONS,
    "SecretReference data_version": DATA_VERSIONS,
    "command-9 renewal": DATA_VERSIONS,
    "command-12 renewal": DATA_VERSIONS,
    "command-ca tracks_all_issued": CREDENTIAL_REVOCATION,
    "StackSpec directory": PROJECT_DIRECTORIES,
    "StackSpec env_files": ENV_FILES,
    "Token session": ACCOUNTS,
    **dict.fromkeys(("StackSpec stored_digests", "command-21 deployed_change"), STORED_VARIABLES),
    **dict.fromkeys(("command-21 reviewed_change", "command-23 reviewed_change"), STORED_VARIABLES),
    "StackSpec stored_uses": VARIABLE_USES,
    "Team notify": TEAM_ALERTS,
    **dict.fromkeys(("Team default_limit_cpu", "Team default_limit_memory"), DEFAULT_LIMITS),
    "Team limit_images": UPLOAD_QUOTAS,
    "command-16 stopped": STOPPED_ATTACHMENTS,
    "command-24 beside": STICKY_PATHS,
    **dict.fromkeys(("command-1 restore", "command-2 restore", "command-21 deployment"), DEPLOYMENTS),
    "command-22 repository_only": DEPLOYMENTS,
    "command-24 is_new": DEPLOYMENTS,  # only sent as a part of DeployStack
    **dict.fromkeys(("Repository is_project", "StackSpec is_project"), PROJECT_FILES),
    "command-26 force": STATEFUL_SERVICES,
    "command-30 selection": None,  # only changes the wording of advice
    "command-30 user": REVISION_ADMINISTRATORS,
    **dict.fromkeys(("command-10 force", "command-13 force"), None),
    "command-41 images": REVISION_DETAILS,
    "command-41 is_automatic": None,  # only the leader sets it
    "command-21 trees": FILE_REVISIONS,
    "command-21 values": VALUE_CHANGES,
    "command-41 files": None,  # it is empty unless a revision has files, which needs the newer leader
    "GitOpsState found_path": CHECKOUT_OPTIONS,
    **{f"Repository {name}": CHECKOUT_OPTIONS for name in (*CHECKOUT_FIELDS, "local_files", "is_like_clone")},
    "GitOpsState rejection_code": DEFERRED_COMMITS,
    "GitOpsState administrator": SYNC_ADMINISTRATORS,
    **{f"command-{tag} skips_damaged": DAMAGED_BACKUPS for tag in (32, 61, 70)},
    **dict.fromkeys(("command-60 is_repository_missing", "command-61 covers_all"), FULL_COVERAGE),
    **dict.fromkeys(("DeploymentOptions origin", "command-41 local_user"), None),  # only shown in the history
    "command-70 others": PROJECT_RESTORES,
    **{f"command-{tag} missing_backups": None for tag in (32, 70)},  # an older leader has no such record
    "DeploymentOptions default_failure_actions": None,  # a newer leader drops it too, below its level
    "DeploymentOptions is_for_run": None,  # likewise
    "command-23 logins": SYNC_LOGINS,
    "command-31 trust": BACKUP_MAINTENANCE,
    "WebRoute protocol": HTTP2_BACKENDS,
    "WebRoute to": HTTP_REDIRECTS,
    "Web rate_limit": RATE_LIMITS,
    **dict.fromkeys(("Web strip_prefix", "Web headers"), WEB_REWRITES),
    "Web log": REQUEST_LOGS,
    **dict.fromkeys(("WebRoute rules", "Web login", "Web allow"), WEB_RULES),
    **dict.fromkeys(("WebLogin accounts", "WebLogin teams"), CONSOLE_FORWARD_AUTH),
    **dict.fromkeys(("command-1 cleared_backup_options", "command-2 cleared_backup_options"), None),
    # An older leader restores the same data. It authorizes only the target, as it does for older managers.
    **dict.fromkeys(("command-32 source", "command-32 source_stacks"), None),
    "WebRoute matches": None,  # the leader reads it from labels
    "VolumeBackup is_lagging": None,  # only a service restore reads it, and that command is gated
    **dict.fromkeys(
        ("VolumeBackup freeze_duration", "VolumeBackup used", "VolumeBackup suspect_reason"), None
    ),
    **dict.fromkeys(("command-3 request_id", "command-10 request_id", "command-13 request_id"), None),
}
"""The feature of each member that was added to an older type. None: an older leader does the same without it.

`shoal_common.api.feature_gates.feature_for_command` has to return that feature for a request with the member.
"""


@pytest.mark.parametrize("written", LISTS, ids=lambda path: f"level {path.stem}")
def test_an_older_leader_gets_no_request_that_it_would_only_partly_understand(written: Path) -> None:
    level = int(written.stem)
    older = {name: set(known) for name, *known in map(str.split, written.read_text().splitlines())}
    for name, found in members().items():
        for member in found - older[name] if name in older else ():
            feature = MEMBERS[f"{name} {member}"]
            assert feature is None or feature.level > level, f"{name} {member}"
    for command in typing.get_args(Command):
        if f"command-{command.__struct_config__.tag}" not in older:
            request = command(
                **{
                    field.name: StackSpec(name="") if field.type is StackSpec else ""
                    for field in msgspec.structs.fields(command)
                    if field.required
                }
            )
            needs = feature_for_command(request)
            assert needs is not None, command
            assert needs.level > level, command
