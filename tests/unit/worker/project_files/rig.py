"""A real checkout and a real volume directory, with the client's and the leader's requests between them."""

import os
import shutil
import subprocess
import time
from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from shoal.deploy.project.files.scan import iter_blocks
from shoal.deploy.project.files.sources import Bind, Source
from shoal.deploy.project.files.trees import list_volume
from shoal_common.api.stacks.project_files import Listing
from shoal_common.api.storage.file_deliveries import DeliveryRequest
from testkit.host_settings import standard_umask
from worker.project_files.spool import Spool
from worker.project_files.volume import UploadedVolume


def write(root, files):
    """Write files with the same umask as `git`, whatever the host's is."""
    with standard_umask():
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)


def read(root):
    files = (path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_text(errors="replace") for path in files}


def git(directory, script, umask="022"):
    identity = 'git() { command git -c user.name=t -c user.email=t@t -c protocol.file.allow=always "$@"; }'
    subprocess.run(
        ("sh", "-ec", f"{identity}; umask {umask}; {script}"), cwd=directory, check=True, capture_output=True
    )


class Site:
    def __init__(self, root):
        self.root, self.local, self.data = root, root / "local", root / "volume" / "_data"
        self.data.mkdir(parents=True)
        self.local.mkdir()
        self.local.chmod(0o755)
        self.is_live, self.sent, self.versions, self.exclusions = False, 0, [], None

    @property
    def volume(self):
        return UploadedVolume(str(self.data))

    def list(self, checkout="ann", mounted=(b"",), selected=None, covered=(), **fields):
        source = Source(".", str(self.local), str(self.local), "directory")
        mounts = {
            Bind(f"s{n}", "/m", source, service_targets=covered): path for n, path in enumerate(mounted)
        }
        project = SimpleNamespace(directory=str(self.local))
        transfer = list_volume(
            SimpleNamespace(
                owner=self.local.stat().st_uid, root="/", exclusions=self.exclusions, project=project
            ),
            source,
            Listing(mount_points=mounted, mode="stage"),
            mounts,
            {bind: path for bind, path in mounts.items() if selected is None or path in selected},
            nested=set(),
            file_name=b"",
            is_live=self.is_live,
        )
        transfer.listing = replace(
            transfer.listing, entries=(*transfer.entries.values(),), checkout=checkout, **fields
        )
        return transfer

    def stage(self, files={}, *, meanwhile=lambda: None, cut=None, **options):  # noqa: B006
        write(self.local, files)
        transfer = self.list(**options)
        blocks = [block for entry in transfer.entries.values() for block in entry.blocks]
        if self.is_live:
            if (comparison := self.volume.compare(transfer.listing)).is_current or comparison.blocked:
                return comparison
            blocks = comparison.blocks
        meanwhile()
        blocks = iter_blocks(transfer.tree, transfer.entries, blocks)
        data = b"".join(len(block).to_bytes(4) + block for block in blocks)
        spool = Spool(str(self.data.parent))
        spool.write(msgspec.json.encode(transfer.listing) + b"\n" + data[:cut])
        result = self.volume.receive(spool, is_unused=not self.is_live, now=time.time())
        self.is_live, self.sent = True, len(data)
        return result

    def up(self, files={}, **options):  # noqa: B006
        result = self.stage(files, **options)
        if result.upload or not self.versions:
            self.versions.insert(0, result.version)
        if result.upload:
            self.deliver(upload=result.upload)
        return result

    def deliver(self, **fields):
        request = DeliveryRequest(mount_points=("",), retained=tuple(self.versions[:10]), **fields)
        return self.volume.deliver(request, time.time())

    def roll_back(self, steps=1):
        self.versions.insert(0, self.versions[steps])
        return self.deliver(version=self.versions[0])

    def clone(self, name, umask="022"):
        """Continue in a fresh clone."""
        git(self.root, f"git clone -q {self.local} {name}", umask)
        self.local = self.root / name

    def copy(self, name, *, with_history):
        """Continue with a copy of the volume, as after a move or a restore onto another node."""
        (target := self.root / name).mkdir()
        sources = (self.data, self.volume.prepare_history()) if with_history else (self.data,)
        subprocess.run(("cp", "-a", *sources, target), check=True)
        self.data = target / "_data"

    def back_up(self):
        """Return a function that restores the volume in place."""
        subprocess.run(
            ("cp", "-a", self.data, saved := self.root / f"backup-{os.urandom(4).hex()}"), check=True
        )

        def restore():
            shutil.rmtree(self.data)
            saved.rename(self.data)

        return restore
