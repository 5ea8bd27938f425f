"""Daemon configuration: parsing and validation of dockerd-compatible flags and daemon.json keys.

`main` reads the files. As in dockerd, setting an option both as a flag and in daemon.json is an error.
"""

import json
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from shoal_common.api.errors import InvalidArgument, InvalidValue, MissingField
from shoal_common.api.features import FEATURE_LEVEL, MIN_FEATURE_LEVEL
from shoal_common.text.decoding import NotUtf8, decode_text
from shoal_common.text.ports import is_port

DEFAULT_CONFIG_FILE = "/etc/shoal/daemon.json"
DEFAULT_SOCKET = "unix:///run/shoal/shoal.sock"


class Config(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """All `shoald` settings. The serialized field names are both the daemon.json keys and the flag names."""

    hosts: tuple[str, ...] = (DEFAULT_SOCKET,)
    data_root: str = "/var/lib/shoal"
    exec_root: str = "/run/shoal"
    pidfile: str = "/run/shoal/shoald.pid"
    group: str = "docker"
    debug: bool = False
    log_level: str = "info"
    log_format: str = "text"
    labels: tuple[str, ...] = ()
    node_generic_resources: tuple[str, ...] = ()
    tls: bool = False
    tlsverify: bool = False
    tlscacert: str = ""
    tlscert: str = ""
    tlskey: str = ""
    engine: str = "auto"
    """`auto`, `dockerd` (start one), `podman`, `containerd`, or a unix:// or containerd:// address."""
    shims: str = "shared"
    """Shim mode on containerd: `shared` between tasks, or one per `task`."""
    engine_root: str = ""
    """An engine started by Shoal stores its data in ENGINE_ROOT/engine. Defaults to DATA_ROOT."""
    engine_options: Mapping[str, object] = {}
    """dockerd daemon.json keys for an engine started by Shoal. They override /etc/docker/daemon.json."""
    socket_rewrite: bool = True
    metrics_addr: str = ""
    """host:port for /metrics. If empty, metrics are served only on the Unix socket."""
    webhook_addr: str = ""
    """host:port for Git webhooks."""
    team_hosts: tuple[str, ...] = ()
    """Listen addresses for the team API, in the same format as `hosts`."""
    hostname: str = ""
    swarm_default_advertise_addr: str = ""
    """Default advertise address or interface for init and join."""
    swarm_default_wireguard: bool | None = None
    """Whether a new cluster uses WireGuard, unless the request says. If unset, the address decides."""
    shutdown_timeout: int = 15
    """Seconds to wait for a graceful shutdown before forcing an exit."""
    reboot_command: str = ""
    """Command that reboots the host. Defaults to `systemctl reboot` if systemd is the init system."""
    reboot_required_file: str = "/run/reboot-required"
    """The host needs a reboot if this file exists."""
    boot_id_file: str = "/proc/sys/kernel/random/boot_id"
    """Source of the boot ID that is reported to the managers, for testing reboots."""
    data_key_rotation: int = 43200
    """Key rotation interval for encrypted networks, in seconds. Applies while this node is the leader."""
    feature_level: int = FEATURE_LEVEL
    """Feature level to emulate, for testing upgrades."""

    @property
    def data(self) -> Path:
        return Path(self.data_root)

    @property
    def runtime(self) -> Path:
        return Path(self.exec_root)

    @property
    def console_socket(self) -> Path:
        """Socket through which the console server proxies its users' API requests."""
        return self.runtime / "console.sock"

    @property
    def socket_path(self) -> str:
        """Path of the first Unix API socket, or empty if there is none."""
        return next((parse_host(host).path for host in self.hosts if host.startswith("unix://")), "")

    @property
    def label_map(self) -> Mapping[str, str]:
        return dict(label.partition("=")[::2] for label in self.labels)


_LOG_LEVELS = ("debug", "info", "warn", "warning", "error", "fatal")
_LOG_LEVEL_ALIASES = {"trace": "debug", "panic": "fatal"}
"""Maps dockerd-only log levels to the closest supported level."""
_UNLIMITED_TIMEOUT = 365 * 24 * 3600
"""Seconds substituted for dockerd's `shutdown-timeout` of -1."""


def config_keys() -> frozenset[str]:
    """Return the valid daemon.json keys."""
    return frozenset(field.encode_name for field in msgspec.structs.fields(Config))


# -- parsing -------------------------------------------------------------------------------------------------
def _locate_syntax_error(text: str) -> str:
    """Describe the first JSON syntax error with its line and cause, or return "" if there is none."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        before, rest, cause = error.doc[: error.pos].rstrip(), error.doc[error.pos :], error.msg
        if rest.startswith(("#", "//", "/*")):
            cause = "JSON does not allow comments. Remove the comment"
        elif before.endswith(",") and rest.startswith(("}", "]")):
            cause = "JSON does not allow a trailing comma. Remove the comma before the bracket"
        return f"line {error.lineno}, column {error.colno}: {cause}"
    return ""


def merge_config(content: bytes, flags: Mapping[str, object], *, path: str = DEFAULT_CONFIG_FILE) -> Config:
    """Merge the contents of daemon.json, which may be empty, with the flags.

    Raises InvalidArgument if the configuration is invalid.
    """
    error_prefix = f"unable to configure the daemon with file {path}"
    try:
        text = decode_text(content)
    except NotUtf8 as error:
        raise InvalidArgument(
            f"{error_prefix}: {error}", code="invalid_config_file", path=str(path)
        ) from None
    try:
        keys = msgspec.json.decode(text, type=dict[str, object]) if text.strip() else {}
    except msgspec.MsgspecError as error:
        raise InvalidArgument(
            f"{error_prefix}: expected a JSON object: {_locate_syntax_error(text) or error}",
            code="invalid_config_file",
            path=str(path),
        ) from error

    unknown = sorted(keys.keys() - config_keys())
    if unknown:
        valid_keys = ", ".join(sorted(config_keys()))
        raise InvalidArgument(
            f"{error_prefix}: unknown key {unknown[0]!r}. Valid keys: {valid_keys}. Put dockerd settings "
            "under engine-options",
            code="unsupported_field",
            field=unknown[0],
        )
    conflicts = sorted(keys.keys() & flags.keys())
    if conflicts:
        raise InvalidArgument(
            f"{error_prefix}: {conflicts[0]!r} is specified both as a flag and in the file. Remove one of "
            "them",
            code="duplicate_option",
            field=conflicts[0],
        )

    values = {key: value for key, value in {**keys, **flags}.items() if value is not None}
    try:
        config = _normalize(msgspec.convert(values, type=Config))
    except msgspec.ValidationError as error:
        field = str(error).rpartition("`$.")[2].rstrip("`")  # msgspec ends its message with the key path
        raise InvalidValue(f"{error_prefix}: {error}", field) from error
    validate_config(config)
    return config


def _normalize(config: Config) -> Config:
    """Normalize dockerd-style values.

    Users copy settings from dockerd's daemon.json, where an empty value means the default.
    """
    default, level = Config(), config.log_level.lower()
    # Docker's default ports, with and without TLS.
    port = 2376 if config.tls or config.tlsverify else 2375
    # Deduplicate: `fd://` and an empty address resolve to the same socket.
    hosts = dict.fromkeys(_normalize_listen_address(host, port) for host in config.hosts)
    metrics = config.metrics_addr
    # In dockerd, an empty host means all interfaces.
    if metrics.startswith(":"):
        metrics = f"0.0.0.0{metrics}"
    timeout = config.shutdown_timeout or default.shutdown_timeout
    return replace(
        config,
        hosts=tuple(hosts) or default.hosts,
        data_root=config.data_root or default.data_root,
        exec_root=config.exec_root or default.exec_root,
        log_level=_LOG_LEVEL_ALIASES.get(level, level) or default.log_level,
        log_format=config.log_format or default.log_format,
        metrics_addr=metrics,
        shutdown_timeout=timeout if timeout > 0 else _UNLIMITED_TIMEOUT,
    )


def _normalize_listen_address(host: str, port: int) -> str:
    """Add the default scheme and port to an address. `fd://` maps to the default socket path."""
    if host in ("", "unix://") or host.startswith("fd://"):
        return DEFAULT_SOCKET
    scheme, separator, rest = host.partition("://")
    if not separator:
        scheme, rest = "tcp", host
    if scheme != "tcp" or rest.startswith("/"):
        return host
    # An IPv6 address without a port contains colons but ends with a bracket.
    has_port = ":" in rest and not rest.endswith("]")
    if has_port:
        return f"tcp://{rest}"
    return f"tcp://{rest or 'localhost'}:{port}"


def detect_log_format(file: str | None, flags: Mapping[str, object]) -> str:
    """Determine the log format on a best-effort basis, for reporting an invalid configuration."""
    try:
        keys = msgspec.json.decode(Path(file or DEFAULT_CONFIG_FILE).read_bytes(), type=dict[str, object])
    except OSError, msgspec.MsgspecError:
        keys = {}
    if "json" in (flags.get("log_format"), keys.get("log-format")):
        return "json"
    return "text"


# -- validation ----------------------------------------------------------------------------------------------
def validate_config(config: Config) -> None:
    """Raise InvalidArgument for invalid or conflicting settings."""
    if config.log_level not in _LOG_LEVELS:
        raise InvalidValue(
            f"invalid log level {config.log_level!r}: expected one of {', '.join(_LOG_LEVELS)}",
            "log-level",
            config.log_level,
        )
    if config.log_format not in {"text", "json"}:
        raise InvalidValue(
            f"invalid log format {config.log_format!r}: expected text or json",
            "log-format",
            config.log_format,
        )
    for label in config.labels:
        if "=" not in label or not label.partition("=")[0]:
            raise InvalidValue(f"bad attribute format: {label}: expected name=value", "labels", label)
    if not config.hosts:
        raise MissingField(
            "no listen address configured. Specify at least one with -H, such as unix:///run/shoal/shoal.sock",
            "hosts",
        )
    for host in config.hosts:
        _check_host(host, config)
    for host in config.team_hosts:
        _check_host_syntax(host)
    _check_address("metrics", config.metrics_addr)
    _check_address("webhook", config.webhook_addr)
    _check_numbers(config)
    if not config.data_root.startswith("/") or not config.exec_root.startswith("/"):
        raise InvalidValue(
            "--data-root and --exec-root must be absolute paths",
            "exec-root" if config.data_root.startswith("/") else "data-root",
        )


def _check_address(kind: str, address: str) -> None:
    name, _, port = address.rpartition(":")
    if address and (not name or not is_port(port)):
        raise InvalidValue(
            f"invalid {kind} address {address!r}: expected host:port, such as 127.0.0.1:9323",
            f"{kind}-addr",
            address,
        )


def _check_numbers(config: Config) -> None:
    durations = {
        "shutdown timeout": config.shutdown_timeout,
        "data key rotation": config.data_key_rotation,
    }
    for name, seconds in durations.items():
        if seconds < 1:
            raise InvalidValue(
                f"invalid {name} {seconds}: must be at least 1 second", name.replace(" ", "-"), seconds
            )
    if not MIN_FEATURE_LEVEL <= config.feature_level <= FEATURE_LEVEL:
        raise InvalidValue(
            f"unsupported feature level {config.feature_level}: this version supports levels "
            f"{MIN_FEATURE_LEVEL} to {FEATURE_LEVEL}",
            "feature-level",
            config.feature_level,
        )


def _check_host_syntax(host: str) -> None:
    scheme, separator, rest = host.partition("://")
    if not separator or scheme not in {"unix", "tcp"} or not rest:
        raise InvalidArgument(
            f"invalid listen address {host!r}: expected unix:///path or tcp://address:port",
            code="invalid_address",
            value=host,
            reason="unsupported_scheme",
        )
    if scheme == "tcp" and not is_port(rest.rpartition(":")[2]):
        raise InvalidArgument(
            f"invalid listen address {host!r}: a TCP address requires a port, such as tcp://10.0.0.1:2376",
            code="invalid_address",
            value=host,
            reason="invalid_port",
        )


def _check_host(host: str, config: Config) -> None:
    _check_host_syntax(host)
    if host.startswith("tcp://") and not config.tlsverify and not _is_loopback(parse_host(host).host):
        raise InvalidArgument(
            f"cannot listen on {host} without client certificate verification: any client would have root "
            "access to this host. Add --tlsverify with --tlscacert, --tlscert and --tlskey",
            code="tls_required",
            address=host,
        )


def _is_loopback(name: str) -> bool:
    if name in {"::1", "localhost", "localhost.localdomain"}:
        return True
    # `127.1` is a short form of 127.0.0.1.
    return re.fullmatch(r"127(\.\d+){1,3}", name) is not None


def get_insecure_api_warnings(config: Config) -> tuple[str, ...]:
    """Return `docker info` and log warnings for TCP listeners that don't verify client certificates."""
    if config.tlsverify:
        return ()
    scheme, missing_protection = (
        ("https", "TLS client verification") if config.tls else ("http", "encryption")
    )
    return tuple(
        (
            f"WARNING: API is accessible on {scheme}://{host.removeprefix('tcp://')} without "
            f"{missing_protection}. Access to the remote API is equivalent to root access on the host. Any "
            "local user or process can connect to this address"
        )
        for host in config.hosts
        if host.startswith("tcp://")
    )


# -- addresses and flags -------------------------------------------------------------------------------------
class HostAddress(Struct, frozen=True):
    """A parsed listen address."""

    scheme: str
    path: str = ""
    host: str = ""
    port: int = 0


def parse_host(host: str) -> HostAddress:
    """Parse a listen address that has passed `validate_config`."""
    scheme, _, rest = host.partition("://")
    if scheme == "unix":
        return HostAddress(scheme, path=rest)
    name, _, port = rest.rpartition(":")
    return HostAddress(scheme, host=name.strip("[]"), port=int(port))


def flags_to_config_keys(values: Mapping[str, object], repeated: Sequence[str]) -> Mapping[str, object]:
    """Convert flags to daemon.json entries. Unset flags are dropped, and repeated flags become lists."""
    flags = {}
    for name, value in values.items():
        if value not in (None, (), ""):
            flags[name] = list(value) if name in repeated and isinstance(value, tuple) else value
    return flags


def parse_engine_options(pairs: Sequence[str]) -> Mapping[str, object]:
    """Parse `KEY=VALUE` flags into dockerd daemon.json entries.

    Values that are valid JSON are decoded. Raises InvalidArgument.
    """
    options: dict[str, object] = {}
    for option in pairs:
        key, equals, value = option.partition("=")
        if not (key and equals and value):
            raise InvalidValue(
                f"invalid engine option {option!r}: expected KEY=VALUE, such as storage-driver=overlay2",
                "engine-options",
            )
        try:
            options[key] = msgspec.json.decode(value)
        except msgspec.DecodeError:
            # Plain string, such as `overlay2`.
            options[key] = value
    return options
