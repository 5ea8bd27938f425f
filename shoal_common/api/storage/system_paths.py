"""Host paths that exist on every node, so that mounting them does not tie a task to one."""

import posixpath

ENGINE_SOCKETS = frozenset({"/var/run/docker.sock", "/run/docker.sock"})
_SYSTEM_DIRECTORIES = (
    *("/dev", "/proc", "/run", "/sys", "/var/run"),
    *("/lib/modules", "/usr/src", "/var/lib/docker", "/var/log"),
)
_SYSTEM_FILES = (
    *("/etc/group", "/etc/hostname", "/etc/hosts", "/etc/localtime", "/etc/machine-id"),
    *("/etc/os-release", "/etc/passwd", "/etc/resolv.conf", "/etc/timezone"),
)


def clean_path(path: str) -> str:
    """Normalize a path as the engine does. Commands for Git Bash start with `//`, which `normpath` keeps."""
    return posixpath.normpath(path).replace("//", "/")


def is_engine_socket(path: str) -> bool:
    return clean_path(path) in ENGINE_SOCKETS


def is_system_path(path: str) -> bool:
    """Return True if `path` is a system path, of which every node has its own instance."""
    path = clean_path(path)
    if path == "/" or path in _SYSTEM_FILES:
        return True
    return any(path == directory or path.startswith(f"{directory}/") for directory in _SYSTEM_DIRECTORIES)


def is_node_setting(path: str) -> bool:
    """Return True for a file that describes the node, such as its time zone, and holds no service's data."""
    return path in _SYSTEM_FILES or f"{path}/".startswith(("/usr/share/zoneinfo/", "/etc/ssl/certs/"))
