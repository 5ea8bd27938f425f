"""Carries out a project's layout: reads its files, rewrites its mounts, and uploads.

files = prepare_files(context, project)     # before the builds; writes nothing
resolved = files.apply(project)
files.upload(context, manifest, seeds)
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property

from msgspec.structs import replace

from client import inputs
from client.context import ClientContext
from client.errors import ApiError, CliError
from cluster.api.images import DIRECTORY_IMAGE_SUBPATH
from cluster.api.project_data import DIRECTORY_LABEL
from cluster.api.project_files import (
    OWNED,
    TRACKED,
    Entry,
    Listing,
    hash_buckets,
    iter_ancestors,
    name_content_image,
    sign_immutable,
    sign_writable,
)
from cluster.api.sticky_paths import is_subpath
from compose_specs.model import ImageOptions, Mount, Volume, VolumeOptions
from compose_specs.project import Project
from compose_specs.swarm.host_paths import EMBEDDED_MOUNT, EmbeddedFile
from deploy.manifest import Manifest
from deploy.project.files import archives, sync
from deploy.project.files.layout import (
    SOURCE_LABEL,
    Copy,
    Layout,
    Shared,
    add_path_digest,
    format_paths,
    get_tree_path,
    plan_layout,
)
from deploy.project.files.scan import LocalTree, TreeTooLarge, add_git_flags, read_git_flags, scan_tree
from deploy.project.files.sources import Bind, Checkout, Source
from deploy.project.files.state import ClusterFiles, fetch_cluster_files, format_files_path
from deploy.project.files.stores import Store
from deploy.project.files.sync import Transfer
from deploy.stack_source import InvalidStackError
from stack_specs.errors import FieldError

_MAX_CONFIG_NAME_LENGTH = 64
_FILE_NAME = "file"
"""The name of a single file in its content image."""
_TOO_LARGE_REMEDY = "mount a smaller directory, or copy the files to a node and specify their absolute path"


def prepare_files(
    context: ClientContext, project: Project, *, root: str = "/", recreated: Sequence[str] = ()
) -> ProjectFiles:
    """Lay out the project's mounts and compare their files with the cluster. Raises CliError.

    Only files below `root` are read. It is the repository for GitOps, and empty for the console.
    """
    checkout, name = Checkout(project, root), project.model.name
    binds = [*checkout.iter_binds()]
    if not any(bind.is_enabled for bind in binds):
        return ProjectFiles(checkout, ClusterFiles(name), Layout({}))
    cluster = fetch_cluster_files(context, name, binds, is_local=root == "/")
    host_writers = checkout.list_host_writers() if cluster.local_node_id else ()
    try:
        layout = plan_layout(
            binds, cluster, cache(checkout.locate), host_writers=host_writers, recreated=recreated
        )
        files = ProjectFiles(checkout, cluster, layout, recreated)
    except FieldError as error:
        raise InvalidStackError(project.locate_error(error)) from error
    sync.compare(context, name, files.transfers)
    return files


class ProjectFiles:
    """The local files of the enabled services, as they were read on construction."""

    def __init__(
        self, checkout: Checkout, cluster: ClusterFiles, layout: Layout, recreated: Sequence[str] = ()
    ) -> None:
        self._checkout, self._cluster, self._layout = checkout, cluster, layout
        self._mounts = {bind: place for bind, place in layout.mounts.items() if bind.is_enabled}
        self._notes = [*layout.notes]
        self._images: dict[Bind, Transfer | archives.DirectoryArchive | str] = {}
        self._scan = cache(scan_tree)
        self.local_node_id = cluster.local_node_id if self._mounts else None
        """None if the cluster was not asked."""
        self.transfers: list[Transfer] = []
        self.embedded: dict[tuple[str, str], EmbeddedFile] = {}
        self.reused_targets: dict[str, tuple[str, ...]] = {}
        self.volumes: dict[str, Source] = {}
        """The source of each volume that an upload can create."""
        stores: dict[Store, Bind] = {}
        for bind, place in self._mounts.items():
            if checkout.root and bind.source.kind == "unknown" and not cluster.get_mount(bind).kind:
                raise bind.make_error("is outside the repository", "specify an absolute path on a node")
            match place:
                case Copy.EMBEDDED:
                    self._embed(bind, is_recreated=bind.service in recreated)
                case Copy.IMAGE:
                    self._images[bind] = self._prepare_image(bind)
                case Copy.DEPLOYED:
                    self.reused_targets[bind.service] = (
                        *self.reused_targets.get(bind.service, ()),
                        bind.target,
                    )
                case Shared(store=store) if store.is_volume and bind.copies != "node":
                    stores.setdefault(store, bind)
        for store, bind in stores.items():
            self._prepare_volume(store, bind)
        self._scan.cache_clear()

    @property
    def has_images(self) -> bool:
        return bool(self._images)

    @property
    def origins(self) -> dict[str, str]:
        """The project path of each of the `volumes`, and of each path that is mounted in place."""
        return {name: source.path for name, source in self.volumes.items()} | {
            bind.source.absolute: bind.source.path
            for bind, place in self._mounts.items()
            if isinstance(place, Shared) and place.store.name == bind.source.absolute
        }

    def iter_notes(self) -> Iterator[str]:
        yield from sync.describe_changes(self.transfers)
        yield from self.iter_warnings()

    def iter_warnings(self) -> Iterator[str]:
        """Describe where containers will not see the local files."""
        yield from sync.describe_omissions(self.transfers)
        yield from self._notes
        sources = [t.source for t in self.transfers if t.is_pending and not t.listing.volume]
        if missing := [source.label for source in sources if source.kind == "missing"]:
            yield f"missing read-only paths are mounted as empty directories: {format_paths(missing)}"
        stale = [s.label for name, s in self.volumes.items() if self._has_data(name) and not s.is_empty]
        if stale and not self._cluster.can_upload:
            yield f"local changes to {format_paths(stale)} are not copied until all nodes are upgraded"

    # -- reading ---------------------------------------------------------------------------------------------
    def _embed(self, bind: Bind, *, is_recreated: bool) -> None:
        try:
            status, data = os.stat(bind.source.absolute), inputs.read_file(bind.source.absolute)
        except OSError as error:
            raise bind.make_error(f"cannot be read: {error.strerror}", "check its permissions") from error
        flags = OWNED * (status.st_uid == self._checkout.owner)
        entry = Entry(b"", "file", status.st_mode & 0o7777, status.st_uid, status.st_gid, flags=flags)
        # Another user's checkout of the same file must not restart the service.
        if (file := self._cluster.get_mount(bind).file) and not is_recreated:
            with suppress(KeyError, ValueError):
                deployed = replace(entry, mode=file["Mode"], uid=int(file["UID"]), gid=int(file["GID"]))
                entry = deployed if sign_immutable(deployed) == sign_immutable(entry) else entry
        self.embedded[bind.service, bind.target] = EmbeddedFile(
            name=self._config_names[bind.source.path],
            data=data,
            mode=entry.mode,
            uid=entry.uid,
            gid=entry.gid,
        )

    @cached_property
    def _config_names(self) -> dict[str, str]:
        """Distinct names for the embedded files, such as shop_nginx-default.conf."""
        model = self._checkout.project.model
        taken = {item.name for item in model.configs.values()} | {
            item.name for item in model.secrets.values()
        }
        binds = [bind for bind, place in self._layout.mounts.items() if place is Copy.EMBEDDED]
        plain = {b: f"{model.name}_{re.sub(r'[^A-Za-z0-9_.-]+', '-', b.source.path)}" for b in binds}
        deployed = {bind for bind in binds if self._cluster.get_mount(bind).source == plain[bind]}
        names: dict[str, str] = {}
        for bind in sorted(binds, key=lambda bind: (bind not in deployed, bind.source.path)):
            name, path = plain[bind], bind.source.path
            if name in taken or len(name) > _MAX_CONFIG_NAME_LENGTH or not name[-1].isalnum():
                name = add_path_digest(name, path, _MAX_CONFIG_NAME_LENGTH)
            taken.add(names.setdefault(path, name))
        return names

    def _prepare_image(self, bind: Bind) -> Transfer | archives.DirectoryArchive | str:
        source, deployed, project = bind.source, self._cluster.get_mount(bind), self._cluster.project
        for other, image in self._images.items():
            if other.source == source and self._cluster.get_mount(other).source == deployed.source:
                return image
        tree = LocalTree(source.real, self._checkout.owner, _FILE_NAME.encode() * (source.kind == "file"))
        if source.kind == "file":
            inputs.track(inputs.TREE, source.absolute)
        try:
            entries = {**self._scan(tree)}
        except TreeTooLarge as error:
            raise bind.make_error(str(error), _TOO_LARGE_REMEDY) from error
        # Compose creates missing sources, which may be mount points in this directory.
        for other, place in self._layout.mounts.items():
            if (
                place is Copy.IMAGE
                and other.source.kind == "missing"
                and is_subpath(other.source.real, source.real)
            ):
                missing = os.fsencode(other.source.real.removeprefix(source.real).lstrip("/"))
                for path in (missing, *iter_ancestors(missing)):
                    entries.setdefault(path, Entry(path))
        base_image = deployed.source if deployed.kind == "content" else ""
        listing = Listing(buckets=hash_buckets(entries.values(), sign_immutable), base_image=base_image)
        if self._cluster.can_upload:
            self.transfers.append(Transfer(source, tree, entries, listing))
            return self.transfers[-1]
        if base_image == name_content_image(project, listing.buckets):
            return base_image
        return archives.DirectoryArchive(project, source.absolute)

    def _prepare_volume(self, store: Store, bind: Bind) -> None:
        places = [place for place in self._layout.mounts.values() if isinstance(place, Shared)]
        own = [place for place in places if place.store.name == store.name]
        if any(place.store.root.real != store.root.real for place in own):
            return  # merged by 1.0.0, so neither directory describes it
        source, exists = store.root, store.root.kind in ("file", "directory")
        if store.name in self.volumes or not (exists or self._cluster.can_upload):
            return
        self.volumes[store.name] = source
        if exists:
            inputs.mark_untracked()  # the result depends on the files in the volume
        if not self._cluster.can_upload:
            return
        mounted = {os.fsencode(place.subpath) for place in own}
        nested = {
            os.fsencode(store.get_subpath(other.root.real))
            for other, _ in (() if store.is_legacy else places)
            if is_subpath(other.root.real, source.real) and not other.is_file and other.root.kind != "file"
        } - {b""}
        file_name = os.fsencode(store.get_subpath(source.real))
        is_live = self._has_data(store.name)
        tree = LocalTree(source.real, self._checkout.owner, file_name, mounted, nested, True, is_live)
        try:
            entries = scan_tree(tree) if exists else {}
        except TreeTooLarge as error:
            if not is_live:
                raise bind._replace(source=source).make_error(str(error), _TOO_LARGE_REMEDY) from error
            self._notes.append(f"local changes to {source.label} are not copied: it {error}")
            return
        if self._checkout.root != "/":
            entries = add_git_flags(entries, dict.fromkeys(entries, TRACKED))
        elif len(entries) <= 1:  # there are no files, so Git need not run
            entries = add_git_flags(entries, {})
        elif (flags := read_git_flags(source.real, is_file=store.is_file)) is not None:
            entries = add_git_flags(entries, flags)
        listing = Listing(
            buckets=hash_buckets(entries.values(), sign_writable),
            volume=store.name,
            checkout=_identify_checkout(self._checkout.project.directory) if exists else "",
            mount_points=tuple(sorted(mounted | nested)),
        )
        # Once it is mounted only as part of an outer tree, nothing else would tell where it belongs.
        stores = {place.store for place in places if place.store.is_volume} - {store}
        needs_claim = (
            store.is_legacy
            and any(is_subpath(source.real, other.root.real) and not other.is_legacy for other in stores)
            and not any(is_subpath(other.root.real, source.real) for other in stores)
        )
        self.transfers.append(Transfer(source, tree, entries, listing, needs_claim=needs_claim))

    def _has_data(self, name: str) -> bool:
        return any(volume.name == name and volume.has_data for volume in self._cluster.volumes)

    # -- rewriting -------------------------------------------------------------------------------------------
    def apply(self, project: Project) -> Project:
        """Return the project with the mounts that its tasks get."""
        volumes, services = dict(project.model.volumes), {}
        for name, service in project.model.services.items():
            binds = {bind.target: bind for bind in self._mounts if bind.service == name}
            added = sorted(binds.keys() - {mount.target for mount in service.volumes})
            mounts = []
            for mount in (*service.volumes, *(Mount(type="bind", target=target) for target in added)):
                bind = binds.get(mount.target)
                if bind is None:
                    mounts.append(mount)
                elif self._mounts[bind] is not Copy.DEPLOYED:
                    mounts.append(self._convert(replace(mount, read_only=bind.read_only), bind, volumes))
            services[name] = replace(service, volumes=tuple(mounts))
        return replace(project, model=replace(project.model, services=services, volumes=volumes))

    def _convert(self, mount: Mount, bind: Bind, volumes: dict[str, Volume]) -> Mount:
        place = self._mounts[bind]
        if place is Copy.EMBEDDED:
            return replace(mount, type=EMBEDDED_MOUNT)
        if isinstance(place, Copy):
            image = self._images[bind]
            if not isinstance(image, str):
                image = image.comparison.image if isinstance(image, Transfer) else image.image
            subpath = DIRECTORY_IMAGE_SUBPATH + f"/{_FILE_NAME}" * (bind.source.kind == "file")
            return replace(mount, type="image", source=image, bind=None, image=ImageOptions(subpath=subpath))
        store, deployed = place.store, self._cluster.get_mount(bind)
        if not store.is_volume:
            return replace(mount, source=posixpath.normpath(posixpath.join(store.name, place.subpath)))
        volumes[store.name] = Volume(name=store.name, labels={DIRECTORY_LABEL: store.root.path})
        labels = (
            {}
            if bind.source.path in (get_tree_path(place), store.root.path)
            else {SOURCE_LABEL: bind.source.path}
        )
        if deployed.source == store.name and DIRECTORY_LABEL in deployed.labels:
            labels[DIRECTORY_LABEL] = deployed.labels[DIRECTORY_LABEL]  # a merged volume has several paths
        # Like a bind mount, it does not receive the image's files.
        options = VolumeOptions(nocopy=True, subpath=place.subpath, labels=labels)
        return replace(mount, type="volume", source=store.name, bind=None, volume=options)

    # -- uploading -------------------------------------------------------------------------------------------
    def upload(self, context: ClientContext, manifest: Manifest | None, seeds: Mapping[str, str]) -> None:
        """Upload what has changed. `seeds` has the nodes for new volumes, which require a `manifest`."""
        project = self._cluster.project
        for image in dict.fromkeys(self._images.values()):
            if isinstance(image, archives.DirectoryArchive):
                archives.upload_directory(context, image)
        for name in () if self._cluster.can_upload else self.volumes.keys() & seeds.keys():
            archives.seed_volume(context, project, name, self.volumes[name].absolute, seeds[name])
        # Running containers see changes to live volumes, so those wait until everything else has arrived.
        for transfer in sorted(self.transfers, key=lambda transfer: transfer.tree.is_live):
            if transfer.is_pending and not transfer.is_seed:
                sync.upload(context, project, transfer)
            elif transfer.is_pending and manifest is not None:
                name = transfer.listing.volume
                _seed(context, project, transfer, seeds.get(name) or _select_node(context, manifest, name))


def _seed(context: ClientContext, project: str, transfer: Transfer, node_id: str) -> None:
    try:
        sync.upload(context, project, transfer, node_id)
    except ApiError as error:
        if not error.has_code("volume_not_local") or transfer.tree.file_name:
            raise
        if transfer.entries:
            archives.seed_volume(context, project, transfer.listing.volume, transfer.source.real, node_id)


def _select_node(context: ClientContext, manifest: Manifest, volume: str) -> str:
    from deploy.planner.data_locations import group_colocated_sources  # noqa: PLC0415 - rarely needed

    groups = group_colocated_sources(manifest.data.sources)
    group = next(group for group in groups if any(source.name == volume for source in group))
    keys = {key for source in group for key in (*source.services, *source.main_services)}
    services = [
        {"Kind": "service", "ID": request.name, "Spec": request.body}
        for request in manifest.objects.services
        if request.stack_name in keys
    ]
    query = {"Services": services, "Volumes": [source.name for source in group]}
    result = context.client.post(f"{format_files_path(manifest.stack)}/placement", query)
    if not result["NodeID"]:
        raise CliError(f"cannot select a node for volume {volume}: {result['Error']}")
    return str(result["NodeID"])


def _identify_checkout(directory: str) -> str:
    identity = (socket.gethostname(), directory, os.stat(directory).st_ino)
    return hashlib.sha256(ascii(identity).encode()).hexdigest()[:12]
