"""The JSON messages between the daemon and the subprocesses that turn a commit into a manifest."""

from collections.abc import Mapping
from typing import Any

import msgspec

from shoal.deploy.manifest import Manifest
from shoal.deploy.plan import ResolvedImage
from shoal_common.api.stacks.local_files import LocalFiles
from shoal_common.api.values import Value


class Submodules(Value, frozen=True, kw_only=True):
    tree: str = ""
    """The commit's tree with the files of the fetched submodules. Empty if it has none."""
    paths: tuple[str, ...] = ()
    """The fetched submodules, outer ones first."""
    errors: Mapping[str, str] = {}
    """By path, why a submodule could not be fetched."""


class RenderJob(Value, frozen=True, kw_only=True):
    """Input of `shoal.deploy.git.render`. Has neither an API address nor registry credentials."""

    stack: str
    commit: str
    path: str
    """Empty selects the file that `shoal up` would find in the repository root."""
    files: tuple[str, ...] = ()
    """For this and the following options, see `Repository`."""
    profiles: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    project_directory: str = ""
    variables: Mapping[str, str] = {}
    is_like_clone: bool = False
    local: LocalFiles = LocalFiles()
    submodules: Submodules = Submodules()
    age_key: str = ""
    prune: bool = False
    is_project: bool = False
    is_name_derived: bool = False
    """True if `stack` is the name that `up --git` chooses without --project-name."""
    is_takeover: bool = False
    """True if the stack has no sync yet, was last deployed in another way, or may lose stored values."""
    is_restricted: bool = False
    """True if the sync has a team's restrictions."""

    @property
    def shell(self) -> dict[str, str]:
        """The variables that take the place of a user's environment."""
        return {**self.local.variables, **self.variables}


class RenderedCommit(Value, frozen=True, kw_only=True):
    """Output of `shoal.deploy.git.render`."""

    path: str = ""
    text: str | None = None
    """Contents of the file, or None if it is missing or unreadable."""
    variables: Mapping[str, bool] = {}
    """Maps each variable that the file uses to whether it is set."""
    has_builds: bool = False
    build_images: tuple[str, ...] = ()
    """For a restricted sync, the images that its builds may read."""
    project_name: str = ""
    """The name that the files give the project, if the sync's name is derived and differs from it."""
    refusal: str = ""
    is_submodule_missing: bool = False
    warnings: tuple[str, ...] = ()
    content: msgspec.Raw = msgspec.Raw(b"null")
    """A `Manifest` or a `ParsedProject`. The daemon passes it on without decoding it."""


class SyncLogins(Value, frozen=True, kw_only=True):
    """X-Registry-Auth values, by registry."""

    offered: Mapping[str, str] = {}
    """From the user who has just set up the sync. They take precedence over the manager's own."""
    saved: Mapping[str, str] = {}
    """From the stack's services."""


class PrepareJob(Value, frozen=True, kw_only=True):
    """Input of `shoal.deploy.git.prepare`."""

    job: RenderJob
    content: msgspec.Raw
    host: str
    config_dir: str
    """Location of the registry credentials."""
    registry_auth: bool = False
    logins: SyncLogins = SyncLogins()
    is_preview: bool = False
    is_retry: bool = False
    """True if the commit has been waiting for an image."""


class PreparedCommit(Value, frozen=True, kw_only=True):
    """Output of `shoal.deploy.git.prepare`."""

    path: str = ""
    """The first file. The daemon copies it from `RenderedCommit`."""
    refusal: str = ""
    is_submodule_missing: bool = False
    """True if the refusal lasts only until a submodule can be fetched."""
    is_image_missing: bool = False
    """True if the refusal lasts only until an image is available."""
    warnings: tuple[str, ...] = ()
    manifest: Manifest | None = None
    """Also set if the plan was refused."""
    digests: Mapping[str, ResolvedImage] = {}
    preview: Mapping[str, Any] = {}
    """For a preview: the API's `Steps`, `Lines`, `Builds` and `Losses`."""
