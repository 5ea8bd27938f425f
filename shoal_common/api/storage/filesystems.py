"""Which types of filesystem are a node's own, and which are shared.

A type in neither list, such as virtiofs or mergerfs, may be either. Its data is pinned like local data, and
kept from a second database server like shared data.
"""

_LOCAL_FILESYSTEMS = frozenset(
    ("bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "fuseblk", "jfs", "ntfs3", "overlay")
) | {"ramfs", "reiserfs", "tmpfs", "vfat", "xfs", "zfs"}
_SHARED_FILESYSTEMS = frozenset(
    ("9p", "beegfs", "ceph", "cifs", "fuse.ceph", "fuse.ceph-fuse", "fuse.glusterfs", "fuse.sshfs", "gfs2")
) | {"lustre", "nfs", "nfs4", "ocfs2", "smb3"}


def is_local_filesystem(type_: str) -> bool:
    return type_ in _LOCAL_FILESYSTEMS


def is_shared_filesystem(type_: str) -> bool:
    """Return True if several hosts can mount the filesystem at the same time."""
    return type_ in _SHARED_FILESYSTEMS
