"""HAProxy process management and configuration through the Runtime API.

Routing changes need no reload, so they drop no connections. The Runtime API only updates HAProxy's memory, so
each change is also written to the files that HAProxy loads at startup. Those contain private keys and must be
on an in-memory filesystem. Rejected certificates are not kept, because they would prevent startup.
"""

import asyncio
import hashlib
import os
import pwd
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from shoal_common.aio.detached_process import DetachedProcess
from shoal_common.api.ingress.web import HAPROXY_INSTALL_COMMAND, HAPROXY_TOO_OLD, WebProxyConfig, WebSite
from shoal_common.kernel.netns import build_nsenter_prefix, enter_netns
from shoal_common.system.descriptors import list_open_sockets
from shoal_common.system.replaced_code import list_replaced_libraries
from worker.data_plane.kernel.connections import list_bound_sockets
from worker.data_plane.kernel.port_reservations import describe_socket_owners
from worker.data_plane.plan.published_ports import PROXY_PORTS
from worker.data_plane.plan.service_state import ServiceState
from worker.data_plane.web.certificate_list import (
    REPORTS_CUTS_OVER_HTTP2,
    ListEntry,
    build_entries,
    map_http2_hosts,
    parse_entries,
)
from worker.data_plane.web.command_channel import CommandChannel
from worker.data_plane.web.configuration import (
    CHROOT_DIR,
    CRT_LIST_FILE,
    GRACEFUL_CLOSE_OPTION,
    LUA_FILE,
    PEER_CA_FILE,
    RESERVE_FAILURES_MAP,
    ProxySettings,
    render_haproxy_config,
)
from worker.data_plane.web.lane_map import GAPS_MAP, LANES_MAP, LaneMap, parse_lane_map
from worker.data_plane.web.metrics import (
    BUCKETS_MAP,
    METRICS_TABLE,
    CounterReading,
    parse_counters,
    render_buckets_map,
)
from worker.data_plane.web.plan import (
    CONSOLE_FLAG,
    MAP_NAMES,
    NO_STICKY_BACKENDS,
    SITES_MAP,
    STICKY_MAP,
    CertificateFile,
    StickyBackends,
    block_oversized_routes,
    build_proxy_maps,
    diff_sticky_entries,
    disable_keep_alive,
    to_certificate_file,
)
from worker.data_plane.web.request_log import RequestPipe
from worker.data_plane.web.rules import RULES_SCRIPT
from worker.data_plane.web.streams import BackendConnection, Stream, parse_open_requests

PROXY_SOCKET = "web.sock"
PROXY_DIR = ".web"
"""Directory for HAProxy's files, on an in-memory filesystem."""
HAPROXY_MISSING_MESSAGE = f"HAProxy is not installed. Install it with `{HAPROXY_INSTALL_COMMAND}`"
MINIMUM_VERSION = (2, 4)
"""The version shipped with Ubuntu 22.04."""
_NOBODY = 65534
_START_TIMEOUT = 30.0
_COMMAND_TIMEOUT = 5.0
_KEEP_ALIVE_DRAIN_TIMEOUT = 3.0
_MAX_COMMAND_BYTES = 36_000
"""A command must fit in one HAProxy buffer."""
_CONFIG_FILE = "haproxy.cfg"
_MALLOC_SETTINGS = {"GLIBC_TUNABLES": "glibc.malloc.trim_threshold=16777216:glibc.malloc.tcache_count=256"}
"""By default, glibc returns freed buffers to the kernel, and the next requests fault them in again."""


class ProxyUnavailable(Exception):
    """HAProxy is not running or not responding."""


class _ExitedDuringStart(ProxyUnavailable):
    """HAProxy rejected its configuration or could not bind its ports."""


class ProxyCommandError(Exception):
    """HAProxy rejected a command. The message is its response."""


def proxy_config_path(secrets: Path) -> Path:
    """Return the path of a node's haproxy.cfg. `secrets` is the data plane's in-memory directory."""
    return secrets / PROXY_DIR / _CONFIG_FILE


def probe_version(executable: str) -> tuple[int, ...]:
    """Run `haproxy -v` and return the major and minor version, or () if they are unknown."""
    try:
        output = subprocess.run(
            (executable, "-v"), capture_output=True, timeout=_COMMAND_TIMEOUT, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return ()
    version = re.search(rb"version (\d+)\.(\d+)", output.stdout)
    return () if version is None else tuple(map(int, version.groups()))


def probe_version_problem(executable: str) -> str:
    """Return an error message if the version is known to be too old, else ""."""
    version = probe_version(executable)
    if not version or version >= MINIMUM_VERSION:
        return ""
    major, minor = version
    return f"HAProxy {major}.{minor} {HAPROXY_TOO_OLD} {'.'.join(map(str, MINIMUM_VERSION))} or newer"


def lookup_proxy_user() -> tuple[int, int]:
    """Return the uid and gid of the `haproxy` user, falling back to `nobody`."""
    try:
        user = pwd.getpwnam("haproxy")
    except KeyError:  # not installed from a package
        return _NOBODY, _NOBODY
    return user.pw_uid, user.pw_gid


def lookup_proxy_owner() -> tuple[int, int] | None:
    """Return the uid and gid that HAProxy drops privileges to, or None if the daemon is not root."""
    return lookup_proxy_user() if os.geteuid() == 0 else None


def _count_processes(config_file: Path) -> int:
    """Count the processes that were started with this file, also by an earlier daemon."""
    count = 0
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            count += os.fsencode(config_file) in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    return count


async def _wait_for_handover(previous_pid: int, pid: int) -> None:
    """Wait until a replaced process has closed its listeners. Until then, either may get a command."""
    inherited = list_open_sockets(pid)
    with suppress(TimeoutError):  # A process that hangs accepts no connections.
        async with asyncio.timeout(_COMMAND_TIMEOUT):
            while not inherited.isdisjoint(list_open_sockets(previous_pid)):  # noqa: ASYNC110 - polls another process
                await asyncio.sleep(0.02)


class WebProxy:
    """Driver for a node's HAProxy process. Not safe for concurrent use."""

    def __init__(self, *, control: Path, directory: Path, namespace: Path | None = None) -> None:
        """`control` is the path of the Runtime API socket. `directory` must be on an in-memory filesystem.

        `namespace` is the node's network namespace, if it differs from the daemon's.
        """
        self._control_socket = control
        self._directory = directory
        self._namespace = namespace
        self._process = DetachedProcess()
        self._maps: dict[str, Mapping[str, str]] = {}
        """Cache of the maps known to be loaded in HAProxy."""
        self._lanes: LaneMap | None = None
        self._channel = CommandChannel(control)
        self.request_pipe = RequestPipe(control.with_suffix(".requests"))
        self.totals_path = directory / "totals"
        self.known_paths_path = directory / "known-paths"

    @property
    def console_socket(self) -> Path:
        """Path of the socket to which HAProxy forwards console requests."""
        return self._directory / CHROOT_DIR / CONSOLE_FLAG

    @property
    def has_saved_state(self) -> bool:
        """False from a reboot or `stop` until the next start. Without routes, HAProxy responds with 404."""
        return os.path.exists(self._directory / _CONFIG_FILE)

    def save_initial_state(
        self,
        sites: Sequence[WebSite],
        config: WebProxyConfig,
        sticky_backends: StickyBackends,
        peer_addresses: Sequence[str],
    ) -> None:
        """Write the files that let HAProxy serve `sites` from its first request.

        Problems are ignored, because `ensure_running` and `configure` report them.
        """
        certificates = [to_certificate_file(item) for item in config.certificates if item.names]
        names = {item.file: item.names for item in certificates if len(item.pem) <= _MAX_COMMAND_BYTES}
        entries = build_entries(names, map_http2_hosts(sites))  # until `configure` knows HAProxy's version
        maps, _ = _build_maps(sites, config, sticky_backends, entries, peer_addresses)
        with suppress(OSError):
            self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._save(maps, entries, certificates)

    # -- lifecycle -------------------------------------------------------------------------------------------
    async def wait_for_exit(self) -> None:
        """Wait until HAProxy exits unexpectedly."""
        await self._process.wait_for_exit()

    async def ensure_running(self, source: str = "", ca_bundle: bytes | None = None) -> bool:
        """Adopt a running HAProxy, or start one from its saved state. Raises ProxyUnavailable.

        Returns False if the process was already being watched. `source` is the source address for backend
        connections, ignored if this host lacks it. `ca_bundle` comes from `plan.build_console_ca_bundle`;
        None keeps the current one.
        """
        try:
            self.request_pipe.open()
        except OSError as error:
            raise ProxyUnavailable(f"cannot open the request log: {error}") from error
        self._process.reap()
        pid = await self._query_pid()
        # The process may just be busy, and a second one could not bind the ports.
        if not pid and self._process.is_alive:
            raise ProxyUnavailable("HAProxy is not responding")
        ca_bundle = self._read_ca_bundle() if ca_bundle is None else ca_bundle
        config_text = render_haproxy_config(self._probe_host(source, ca_bundle))
        if pid and self._is_current(pid, config_text):
            if self._process.is_alive:
                return False
            self._process.watch(pid)
            return True
        executable = shutil.which("haproxy")
        if executable is None:
            raise ProxyUnavailable(HAPROXY_MISSING_MESSAGE)
        if problem := await asyncio.to_thread(probe_version_problem, executable):
            raise ProxyUnavailable(problem)
        # A running HAProxy owns the ports and passes them to its successor.
        if not pid:
            self._check_ports_free()
        self._maps.clear()
        self._lanes = None
        self._channel.close()
        if pid:
            await self._drain_keep_alive_connections(executable)
        successor = await self._start(executable, config_text, ca_bundle, previous_pid=pid)
        self._process.watch(successor)
        await _wait_for_handover(pid, successor)
        return True

    async def stop(self) -> None:
        """Terminate HAProxy if it is running, dropping its connections, and delete its saved state."""
        self.close()
        self.request_pipe.path.unlink(missing_ok=True)
        if not self._control_socket.exists():
            return
        pid = await self._query_pid()
        if pid:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
            with suppress(TimeoutError):
                async with asyncio.timeout(_COMMAND_TIMEOUT):
                    while await self._query_pid():  # noqa: ASYNC110 - polls for the exit of another process
                        await asyncio.sleep(0.02)
            self._process.reap()
        shutil.rmtree(self._directory, ignore_errors=True)
        self._control_socket.unlink(missing_ok=True)

    def close(self) -> None:
        """Stop watching HAProxy, leaving it running."""
        self.request_pipe.close()
        self._process.unwatch()
        self._process.is_alive = False
        self._maps.clear()
        self._lanes = None
        self._channel.close()

    async def _query_pid(self) -> int:
        """Return the PID that the Runtime API reports, or 0 if it does not respond."""
        try:
            response = await self._send_command("show info")
        except ProxyUnavailable:
            return 0
        for line in response.splitlines():
            if line.startswith("Pid: "):
                return int(line.removeprefix("Pid: "))
        return 0

    def _is_current(self, pid: int, config_text: str) -> bool:
        """Return False if an update replaced HAProxy's binary, one of its libraries or its configuration."""
        if list_replaced_libraries(pid):
            return False
        try:
            is_removed = os.readlink(f"/proc/{pid}/exe").endswith(" (deleted)")
            return not is_removed and (self._directory / _CONFIG_FILE).read_text() == config_text
        except OSError:
            return True

    def _read_ca_bundle(self) -> bytes:
        """Read the CA bundle that HAProxy was started with."""
        try:
            return (self._directory / PEER_CA_FILE).read_bytes()
        except OSError:
            return b""

    def _probe_host(self, source: str, ca_bundle: bytes) -> ProxySettings:
        """Collect the host-specific inputs of the configuration."""
        with enter_netns(self._namespace):
            ipv6 = _can_bind(socket.AF_INET6, "::")
            has_source = bool(source) and _can_bind(socket.AF_INET, source)
        return ProxySettings(
            control_socket=str(self._control_socket),
            directory=str(self._directory),
            ipv6=ipv6,
            threads=max(1, (os.cpu_count() or 1) // 2),  # leave half of the CPUs for tasks
            source=source if has_source else "",
            owner=lookup_proxy_owner(),
            peer_ca_digest=hashlib.sha256(ca_bundle).hexdigest()[:16] if ca_bundle else "",
        )

    def _check_ports_free(self) -> None:
        """Raise ProxyUnavailable if another process has bound a port that the proxy needs."""
        with enter_netns(self._namespace):
            for port in PROXY_PORTS:
                sockets = list_bound_sockets("tcp", port)
                if sockets:
                    raise ProxyUnavailable(
                        f"port {port} is in use by {describe_socket_owners(sockets)}. Free the port"
                    )

    async def _drain_keep_alive_connections(self, executable: str) -> None:
        """Prepare a process without `GRACEFUL_CLOSE_OPTION` for its replacement.

        It would close its idle connections at once, and lose any request that a client is just sending. So
        first make it close each connection after a response, which leaves only those that nobody is using.
        """
        with suppress(OSError, ProxyUnavailable):  # includes TimeoutError
            is_configured = GRACEFUL_CLOSE_OPTION in (self._directory / _CONFIG_FILE).read_text()
            if is_configured and not re.search(
                r"\nVersion: 2\.[45]\.", await self._send_command("show info")
            ):
                return
            async with asyncio.timeout(_COMMAND_TIMEOUT):
                build = await asyncio.to_thread(subprocess.run, (executable, "-vv"), capture_output=True)
            # Without Lua, a route with rules denies all requests.
            if b"+LUA" not in build.stdout:
                return
            entries = (line.partition(" ") for line in (self._directory / SITES_MAP).read_text().splitlines())
            await self._replace_map(SITES_MAP, {key: disable_keep_alive(value) for key, _, value in entries})
            async with asyncio.timeout(_KEEP_ALIVE_DRAIN_TIMEOUT):
                while "\nCurrConns: 0\n" not in await self._send_command("show info"):  # noqa: ASYNC110 - polls another process
                    await asyncio.sleep(0.1)

    async def _start(self, executable: str, config_text: str, ca_bundle: bytes, *, previous_pid: int) -> int:
        """Write the configuration files, start HAProxy and return its PID.

        A previous process hands over its listening sockets and exits after draining its connections.
        """
        try:
            self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            (self._directory / CHROOT_DIR).mkdir(exist_ok=True)
            (self._directory / CHROOT_DIR).chmod(0o711)  # HAProxy connects to the console socket here
            # HAProxy fails to start if a file referenced by its configuration is missing.
            for name in (*MAP_NAMES, LANES_MAP, GAPS_MAP, RESERVE_FAILURES_MAP, CRT_LIST_FILE):
                (self._directory / name).touch(mode=0o600)
            self._write_atomic(LUA_FILE, RULES_SCRIPT)
            self._write_atomic(BUCKETS_MAP, render_buckets_map().encode())
            self._write_atomic(PEER_CA_FILE, ca_bundle)
            self._write_atomic(_CONFIG_FILE, config_text.encode())
            try:
                return await self._launch(executable, previous_pid)
            except _ExitedDuringStart:
                # HAProxy may have rejected a certificate. Retry without certificates; `configure` adds them
                # again.
                certificates = (self._directory / CRT_LIST_FILE).read_bytes()
                self._write_atomic(CRT_LIST_FILE, b"")
            try:
                return await self._launch(executable, previous_pid)
            except ProxyUnavailable:
                self._write_atomic(CRT_LIST_FILE, certificates)
                # The previous process keeps running, and must not be mistaken for an up-to-date one.
                self._write_atomic(_CONFIG_FILE, f"{config_text}# HAProxy did not start.\n".encode())
                raise
        except OSError as error:
            raise ProxyUnavailable(f"cannot start HAProxy in {self._directory}: {error.strerror}") from error

    async def _launch(self, executable: str, previous_pid: int) -> int:
        """Spawn HAProxy and return its PID once it responds. Raises ProxyUnavailable with its error."""
        log = self._directory / "log"
        # -db keeps HAProxy in the foreground, so that the daemon can detect its exit.
        command = [
            *build_nsenter_prefix(self._namespace),
            executable,
            "-db",
            "-f",
            str(self._directory / _CONFIG_FILE),
        ]
        if previous_pid:
            # -x takes over the listening sockets. -sf makes the old process drain and exit.
            command += ["-x", str(self._control_socket), "-sf", str(previous_pid)]
        # The configuration must name a fixed descriptor for the request log, and HAProxy never reads stdin.
        self._process.start(
            tuple(command),
            log=log,
            environment={**_MALLOC_SETTINGS, **os.environ},
            stdin=self.request_pipe.open(),
        )
        try:
            async with asyncio.timeout(_START_TIMEOUT):
                while not self._process.reap():
                    pid = await self._query_pid()
                    if pid not in (0, previous_pid):
                        return pid
                    await asyncio.sleep(0.02)
        except TimeoutError:
            # Otherwise it could later share the ports with the next process, but never get a route.
            self._process.kill()
            raise ProxyUnavailable(f"HAProxy failed to start within {_START_TIMEOUT:g} seconds") from None
        reason = "it exited without an error message"
        for line in log.read_text(errors="replace").splitlines():
            if "[ALERT]" in line:
                reason = line.partition(" : ")[2]
                break
        raise _ExitedDuringStart(f"HAProxy failed to start: {reason}")

    # -- runtime configuration -------------------------------------------------------------------------------
    async def configure(
        self,
        sites: Sequence[WebSite],
        config: WebProxyConfig,
        sticky_backends: StickyBackends = NO_STICKY_BACKENDS,
        peer_addresses: Sequence[str] = (),
    ) -> tuple[str, ...]:
        """Make the running HAProxy serve exactly `sites`, and return any problems.

        If HAProxy rejects a certificate, its hostnames keep their previous one. Raises ProxyUnavailable.
        """
        problems = []
        rejected_names = set[str]()
        listed = await self._list_entries()
        http2_hosts = map_http2_hosts(sites) if await self._hides_cuts_over_http2() else None
        desired = [
            to_certificate_file(certificate) for certificate in config.certificates if certificate.names
        ]
        names = {certificate.file: certificate.names for certificate in desired}
        certificates = {certificate.file: certificate for certificate in desired}
        loaded, present = {entry.file for entry in listed.values()}, {*listed.values()}
        entries = []
        for entry in build_entries(names, http2_hosts):
            try:
                if entry.file not in loaded:  # file names are content hashes
                    await self._load_certificate(certificates[entry.file])
                if entry not in present:
                    await self._run_checked(f"add ssl crt-list {CRT_LIST_FILE} <<\n{entry}\n")
                loaded.add(entry.file)
                entries.append(entry)
            except ProxyCommandError as error:
                problems.append(f"cannot load the certificate for {', '.join(entry.names)}: {error}")
                rejected_names.update(entry.names)
        kept = (entry for entry in listed.values() if not rejected_names.isdisjoint(entry.names))
        entries = [*dict.fromkeys((*entries, *kept))]

        # Update the maps before removing certificates, so that no request fails in between.
        desired_maps, too_long = _build_maps(sites, config, sticky_backends, entries, peer_addresses)
        for route in too_long:
            problems.append(
                f"route {route} is disabled: its rules exceed the limit of {_MAX_COMMAND_BYTES} bytes"
            )
        for name in MAP_NAMES:
            if self._maps.get(name) != desired_maps[name]:
                await self._replace_map(name, desired_maps[name])
                self._maps[name] = desired_maps[name]
        unused = present.difference(entries)
        for key, entry in listed.items():
            if entry in unused:
                await self._send_command(f"del ssl crt-list {CRT_LIST_FILE} {key}")
        # HAProxy cannot delete a certificate that a crt-list references.
        for file in loaded.difference(entry.file for entry in entries):
            await self._send_command(f"del ssl cert {file}")
        return (*problems, *self._save(desired_maps, entries, desired))

    async def try_change_sticky_backends(self, before: StickyBackends, after: StickyBackends) -> bool:
        """Apply a change of a few tasks. Return False if `configure` must do so."""
        entries = dict(self._maps.pop(STICKY_MAP, ()))
        changes = diff_sticky_entries(entries, before, after)
        if changes is None:
            return False
        commands = []
        for key, value in changes:
            verb = "del" if not value else "set" if key in entries else "add"
            commands.append(f"{verb} map {STICKY_MAP} {key} {value}")
            entries[key] = value
            if not value:
                del entries[key]
        try:
            # These commands respond only with errors.
            if commands and (await self._send_command(";".join(commands))).strip():
                return False
            self._write_atomic(STICKY_MAP, "".join(_format_map_lines(entries)).encode())
        except ProxyUnavailable, OSError:
            return False
        self._maps[STICKY_MAP] = entries
        return True

    async def update_lanes(self, services: ServiceState) -> None:
        """Tell a running HAProxy about the ports whose tasks have changed. Raises ProxyUnavailable.

        Lanes are not saved. Until a new process has them, it connects to the ports themselves.
        """
        lanes, self._lanes = self._lanes, None
        if not self._process.is_alive:
            return
        if lanes is None:
            lanes = LaneMap(parse_lane_map(await self._send_command(f"show map {LANES_MAP}")))
        for command in lanes.update(services):
            try:
                async with asyncio.timeout(_COMMAND_TIMEOUT):
                    response = await self._channel.send(command)
            except (OSError, EOFError) as error:  # includes TimeoutError
                raise ProxyUnavailable(f"HAProxy is not responding: {error}") from error
            if response:
                raise ProxyUnavailable(f"HAProxy rejected a change of tasks: {response.splitlines()[0]}")
        self._lanes = lanes

    async def _hides_cuts_over_http2(self) -> bool:
        version = re.search(r"\nVersion: (\d+)\.(\d+)", await self._send_command("show info"))
        return version is None or tuple(map(int, version.groups())) < REPORTS_CUTS_OVER_HTTP2

    async def _list_entries(self) -> dict[str, ListEntry]:
        return parse_entries(await self._send_command(f"show ssl crt-list -n {CRT_LIST_FILE}"))

    async def _load_certificate(self, certificate: CertificateFile) -> None:
        """Load a certificate into HAProxy. Raises ProxyCommandError or ProxyUnavailable."""
        file = certificate.file
        if len(certificate.pem) > _MAX_COMMAND_BYTES:
            raise ProxyCommandError(
                f"size of {len(certificate.pem)} bytes exceeds the limit of {_MAX_COMMAND_BYTES} bytes"
            )
        await self._send_command(f"new ssl cert {file}")  # it may exist from an interrupted attempt
        await self._run_checked(
            f"set ssl cert {file} <<\n{certificate.pem.decode()}\n", f"commit ssl cert {file}"
        )

    async def _run_checked(self, *commands: str) -> None:
        """Run commands that change certificates. Raises ProxyCommandError or ProxyUnavailable."""
        for response in await self._send_commands(*commands):
            # A successful `set ssl cert` returns "Transaction created" or "Transaction updated".
            if "Success" not in response and "ransaction" not in response:
                raise ProxyCommandError(" ".join(response.split()))

    async def _replace_map(self, name: str, entries: Mapping[str, str]) -> None:
        """Replace a map atomically. Raises ProxyUnavailable."""
        version = (await self._send_command(f"prepare map {name}")).rpartition(":")[2].strip()
        for batch in _batch_lines(_format_map_lines(entries)):
            await self._send_command(f"add map @{version} {name} <<\n{batch}")
        await self._send_command(f"commit map @{version} {name}")

    async def _send_command(self, command: str) -> str:
        """Send one Runtime API command and return the response. Raises ProxyUnavailable."""
        try:
            async with asyncio.timeout(_COMMAND_TIMEOUT):
                # Each change of a sticky task sends a command, and asyncio's streams would add to its cost.
                with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as connection:
                    loop, response = asyncio.get_running_loop(), bytearray()
                    connection.connect(str(self._control_socket))  # never waits on a Unix socket
                    await loop.sock_sendall(connection, f"{command}\n".encode())
                    while chunk := await loop.sock_recv(connection, _MAX_COMMAND_BYTES):
                        response += chunk
                    return response.decode(errors="replace")
        except OSError as error:  # includes TimeoutError
            raise ProxyUnavailable(f"HAProxy is not responding: {error}") from error

    async def _send_commands(self, *commands: str) -> list[str]:
        """Pipeline several commands and return their responses. Raises ProxyUnavailable.

        The commands must fit in one HAProxy buffer together.
        """
        response = await self._send_command("prompt\n" + "\n".join((*commands, "quit")))
        # HAProxy prints a ">" prompt per command and a "+" prompt per payload line.
        return [part.lstrip("+ ") for part in response.split("\n> ")[1:-1]]

    async def list_open_requests(
        self, only: Stream | None = None, *, endless: bool = False
    ) -> Mapping[Stream, BackendConnection]:
        """Return the connection of each open request, or of one. Raises ProxyUnavailable."""
        if not self._process.is_alive:
            return {}
        if only is not None:
            return parse_open_requests(await self._send_command(f"show sess {only.address}"), endless=endless)
        output = await self._send_command("show sess all")
        return await asyncio.to_thread(parse_open_requests, output, endless=endless)

    async def has_unlisted_requests(self) -> bool:
        """Return True if a process that was replaced, or is not adopted yet, may have open requests."""
        count = await asyncio.to_thread(_count_processes, self._directory / _CONFIG_FILE)
        return count != int(self._process.is_alive)

    async def fetch_counters(self) -> CounterReading | None:
        """Return the request counters since HAProxy started, or None if it is not responding."""
        try:
            return parse_counters(await self._send_command(f"show table {METRICS_TABLE}; show info"))
        except ProxyUnavailable:
            return None

    # -- files -----------------------------------------------------------------------------------------------
    def _save(
        self,
        maps: Mapping[str, Mapping[str, str]],
        entries: Sequence[ListEntry],
        certificates: Iterable[CertificateFile],
    ) -> tuple[str, ...]:
        """Persist the maps, certificates and crt-list for HAProxy's next start. Returns any problems."""
        files = {entry.file for entry in entries}
        try:
            for certificate in certificates:
                if certificate.file in files and not (self._directory / certificate.file).exists():
                    self._write_atomic(certificate.file, certificate.pem)
            self._write_atomic(CRT_LIST_FILE, "".join(f"{entry}\n" for entry in entries).encode())
            for name, map_entries in maps.items():
                self._write_atomic(name, "".join(_format_map_lines(map_entries)).encode())
        except OSError as error:
            return (
                (
                    f"cannot save the HTTP ingress configuration in {self._directory}: {error.strerror}. "
                    "Routes will be lost if HAProxy exits"
                ),
            )
        # Delete last, because HAProxy fails to start if a listed certificate is missing.
        for path in self._directory.glob("*.pem"):
            if path.name not in files:
                path.unlink(missing_ok=True)
        return ()

    def _write_atomic(self, name: str, content: bytes) -> None:
        """Write a file atomically with mode 0600. Raises OSError."""
        temp_path = self._directory / f"{name}.new"
        with open(
            os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600), "wb"
        ) as file:
            file.write(content)
        os.replace(temp_path, self._directory / name)


def _build_maps(
    sites: Sequence[WebSite],
    config: WebProxyConfig,
    sticky_backends: StickyBackends,
    entries: Iterable[ListEntry],
    peer_addresses: Sequence[str],
) -> tuple[Mapping[str, Mapping[str, str]], Sequence[str]]:
    """Return HAProxy's maps, and the routes that are disabled because they don't fit in a command."""
    tls_hosts = {name for entry in entries for name in entry.names}
    maps = build_proxy_maps(
        sites, config, sticky_backends, tls_hosts=tls_hosts, peer_addresses=peer_addresses
    )
    maps[SITES_MAP], too_long = block_oversized_routes(maps[SITES_MAP], _MAX_COMMAND_BYTES)
    return maps, too_long


def _can_bind(family: socket.AddressFamily, address: str) -> bool:
    """Return True if `address` can be bound in this thread's network namespace."""
    try:
        socket.create_server((address, 0), family=family).close()
    except OSError:
        return False
    return True


def _format_map_lines(entries: Mapping[str, str]) -> Iterator[str]:
    return map("%s %s\n".__mod__, entries.items())


def _batch_lines(lines: Iterable[str]) -> Iterator[str]:
    """Join lines into payloads that each fit in one command."""
    batch, size = list[str](), 0
    for line in lines:
        if size + len(line) > _MAX_COMMAND_BYTES:
            yield "".join(batch)
            batch, size = [], 0
        batch.append(line)
        size += len(line)
    if batch:
        yield "".join(batch)
