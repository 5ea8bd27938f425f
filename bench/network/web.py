"""Benchmark the HTTP ingress proxy: CPU cost versus Traefik and nginx, and failed requests during changes.

    make bench-web
    .venv/bin/python -m bench.network.web --brief     only the rows of the manual's table

Each proxy runs in a network namespace without a route out, and forwards to an identical local backend. The
cost is the CPU time of all proxy processes divided by the number of requests, which wrk sends over HTTP/1.1 and
h2load over HTTP/2. Shoal runs on the installed HAProxy and on HAProxy 3, with metrics and the request log. Traefik
and nginx run without either. With small requests, the proxies take turns ten times a second, because a shared
machine's speed drifts. Some workloads are repeated beside 1,000 other hostnames, each with its certificate. Failures
are counted while tasks, hostnames and the leader change. Writes bench/results/web.json.
"""

import argparse
import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from bench.engines import ComparedVersions
from bench.report import Measurement, publish_partial_results, publish_results
from shoal_common.api.ingress.web import (
    FORWARD_AUTH_COOKIE,
    WebCertificate,
    WebLogin,
    WebProxyConfig,
    WebRoute,
    WebRules,
    WebSite,
    encode_route_fail_closed,
)
from shoal_common.version import VERSION
from testkit.certificates import self_signed
from testkit.drain_rig import Drill
from testkit.netlab import Host, Lab
from testkit.waits import wait_until
from testkit.wrk import parse_wrk_output
from worker.data_plane.web.driver import PROXY_SOCKET, WebProxy, lookup_proxy_owner

HOSTNAME, APP_PORT, HOSTNAME_COUNT = "app.example.org", 30001, 1000
_TURN_SECONDS = 0.1
_NGINX_CONFIG = """user root; worker_processes 1; pid {folder}/{name}.pid; error_log {folder}/{name}.log;
events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 1000000; {sites} }}"""
_APP_CONFIG = f"""server {{ listen 127.0.0.1:{APP_PORT}; location / {{ return 200 "hello"; }}
location /download {{ alias FOLDER/large; sendfile on; }}
location /upload {{ client_body_buffer_size 2m; proxy_pass http://127.0.0.1:{APP_PORT}/;
proxy_pass_request_body off; proxy_set_header Content-Length ""; }} }}"""
"""An upload is proxied, because nginx would otherwise respond before it has read the body."""
_PROXY_CONFIG = f"""upstream app {{ server 127.0.0.1:{APP_PORT}; keepalive 64; }}
ssl_certificate FOLDER/cert.pem; ssl_certificate_key FOLDER/cert.pem; ssl_ecdh_curve X25519:P-256; ssl_protocols TLSv1.2 TLSv1.3;
server {{ listen 80; listen 443 ssl; server_name {HOSTNAME}; location / {{ proxy_pass http://app; proxy_http_version 1.1;
proxy_set_header Connection ""; proxy_set_header Host $host; proxy_set_header X-Forwarded-For $remote_addr; }} }}"""

_ENGINES = Path(__file__).resolve().parents[2] / ".engines"
AUTH_HOSTNAME, ACCOUNTS_HOSTNAME, NO_REUSE_HOSTNAME = (
    f"{name}.example.org" for name in ("private", "accounts", "once")
)
_HOSTNAMES = HOSTNAME, AUTH_HOSTNAME, ACCOUNTS_HOSTNAME, NO_REUSE_HOSTNAME
_POST_SCRIPT = 'wrk.method, wrk.body = "POST", string.rep("x", {size})\n'
LARGE_BODY_SIZE = 1_000_000


class Workload(NamedTuple):
    hostname: str
    peers: tuple[str, ...]
    flags: str = ""
    goal: str = ""
    """The ratio to Traefik."""
    path: str = "/"
    http2: bool = False
    """The flags are then for h2load."""
    is_published: bool = True


WORKLOADS = {
    "GET": Workload(HOSTNAME, ("Traefik", "nginx"), goal="0.45"),
    "POST": Workload(HOSTNAME, ("Traefik", "nginx"), "-s post.lua", goal="0.8"),
    # Here Traefik also opens a backend connection for each request, as Shoal does for every POST.
    "POST without reuse": Workload(NO_REUSE_HOSTNAME, ("Traefik",), "-s post.lua", is_published=False),
    "forward auth": Workload(AUTH_HOSTNAME, ("Traefik",), goal="0.8", is_published=False),
    "console accounts": Workload(
        ACCOUNTS_HOSTNAME, (), f"-H 'Cookie: {FORWARD_AUTH_COOKIE}=p'", is_published=False
    ),
    "new TLS connection": Workload(HOSTNAME, ("Traefik", "nginx"), "-H 'Connection: close'"),
    "1 MB response": Workload(HOSTNAME, ("Traefik",), goal="1.0", path="/download"),
    "1 MB upload": Workload(HOSTNAME, ("Traefik",), "-s upload.lua", goal="1.0", path="/upload"),
    "HTTP/2 GET": Workload(HOSTNAME, ("Traefik",), http2=True),
    "HTTP/2 1 MB response": Workload(HOSTNAME, ("Traefik",), path="/download", http2=True),
    "HTTP/2 1 MB upload": Workload(HOSTNAME, ("Traefik",), "-d large", path="/upload", http2=True),
}
BESIDE_MANY_HOSTNAMES = ("GET", "new TLS connection", "1 MB response", "1 MB upload")


def start_traefik(host: Host, directory: Path, others: Mapping[str, bytes]) -> int:
    """Start Traefik, which ends with its host, and return its PID."""
    backend, pem = f"http://127.0.0.1:{APP_PORT}", str(directory / "cert.pem")
    routers = {
        "app": {"rule": f"Host(`{HOSTNAME}`)", "service": "app", "tls": {}},
        "once": {"rule": f"Host(`{NO_REUSE_HOSTNAME}`)", "service": "once", "tls": {}},
        "private": {"rule": f"Host(`{AUTH_HOSTNAME}`)", "service": "app", "tls": {}, "middlewares": ["auth"]},
    }
    for number, name in enumerate(others):
        routers[f"other{number}"] = {"rule": f"Host(`{name}`)", "service": "app", "tls": {}}
    http = {
        "routers": routers,
        "services": {
            "app": {"loadBalancer": {"servers": [{"url": backend}]}},
            "once": {"loadBalancer": {"servers": [{"url": backend}], "serversTransport": "once"}},
        },
        "serversTransports": {"once": {"maxIdleConnsPerHost": -1}},
        "middlewares": {
            "auth": {"forwardAuth": {"address": backend, "authResponseHeaders": ["Remote-User"]}}
        },
    }
    tls = {
        "stores": {"default": {"defaultCertificate": {"certFile": pem, "keyFile": pem}}},
        "certificates": [{"certFile": text.decode(), "keyFile": text.decode()} for text in others.values()],
    }
    (directory / "routes.yml").write_text(json.dumps({"http": http, "tls": tls}))
    process = host.start(
        str(_ENGINES / "traefik/bin/traefik"),
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        "--entryPoints.web.address=:443",
        f"--providers.file.filename={directory / 'routes.yml'}",
        log=directory / "traefik.out",
    )
    retry = ("--retry", "30", "--retry-delay", "1", "--retry-all-errors")
    host.run("curl", "-fsk", *retry, "--connect-to", "::127.0.0.1:", f"https://{HOSTNAME}/")
    return process.pid


def build_site(hostname: str) -> WebSite:
    return WebSite(routes=(WebRoute(host=hostname, port=80),), ports={80: APP_PORT})


@asynccontextmanager
async def run_shoal(
    host: Host, directory: Path, certificate: bytes, others: Mapping[str, bytes]
) -> AsyncIterator[tuple[WebProxy, int]]:
    """Run HTTP ingress with a route for each workload, and yield it with its PID."""
    routes = (
        WebRoute(host=HOSTNAME, port=80),
        WebRoute(host=NO_REUSE_HOSTNAME, port=80),
        WebRoute(host=AUTH_HOSTNAME, port=80, rules=WebRules(login=WebLogin(service="app", port=80))),
        WebRoute(host=ACCOUNTS_HOSTNAME, port=80, rules=WebRules(login=WebLogin(accounts=True))),
    )
    site = WebSite(
        service="app", routes=tuple(map(encode_route_fail_closed, routes)), ports={80: APP_PORT}, http2=True
    )
    certificates = (
        WebCertificate(names=_HOSTNAMES, pem=certificate),
        *(WebCertificate(names=(name,), pem=pem) for name, pem in others.items()),
    )
    proxy = WebProxy(control=directory / PROXY_SOCKET, directory=directory / "web", namespace=host.namespace)
    await proxy.ensure_running()
    try:
        await proxy.configure(
            [site, *map(build_site, others)],
            WebProxyConfig(certificates=certificates, console="console.example.org"),
        )
        async with await asyncio.start_unix_server(_serve_fake_auth, proxy.console_socket):
            if (owner := lookup_proxy_owner()) is not None:
                os.chown(proxy.console_socket, *owner)
            counters = await proxy.fetch_counters()
            if counters is None:
                raise RuntimeError("HAProxy is not responding")
            yield proxy, counters.pid
    finally:
        await proxy.stop()


@contextmanager
def run_nginx(host: Host, directory: Path, name: str, sites: str) -> Iterator[int]:
    """Run nginx and yield its PID."""
    sites = sites.replace("FOLDER", str(directory))
    (directory / f"{name}.conf").write_text(_NGINX_CONFIG.format(folder=directory, name=name, sites=sites))
    process = host.start(
        "nginx", "-c", str(directory / f"{name}.conf"), "-g", "daemon off;", log=directory / f"{name}.out"
    )
    wait_until((directory / f"{name}.pid").exists, what="nginx runs")
    yield int((directory / f"{name}.pid").read_text())
    process.terminate()
    process.wait()


def list_process_and_children(pid: int) -> list[int]:
    return [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]


def read_cpu_seconds(pid: int) -> float:
    """Sum the threads' nanoseconds, because clock ticks are too coarse for a short run."""
    threads = (
        thread for each in list_process_and_children(pid) for thread in Path(f"/proc/{each}/task").iterdir()
    )
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def read_rss_mib(pid: int) -> float:
    line = next(
        line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmRSS:")
    )
    return int(line.split()[1]) / 1024


def start_load(
    client: Host, directory: Path, workload: Workload, server: Host, seconds: int
) -> subprocess.Popen[str]:
    """Keep 50 requests open. Over HTTP/2, they share ten connections."""
    hosts = directory / f"{server.address}.hosts"
    hosts.write_text(f"{server.address} {workload.hostname}\n")
    load = f"h2load -c10 -m5 -D{seconds}" if workload.http2 else f"wrk -t1 -c50 -d{seconds}s --timeout 1m"
    url = f"https://{workload.hostname}{workload.path}"
    script = f"mount --bind {hosts.name} /etc/hosts && exec {load} {workload.flags} {url}"
    command = client.command("unshare", "--mount", "sh", "-c", script)
    return subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True)


def count_requests(workload: Workload, output: str) -> int:
    """Raises RuntimeError if a request failed, or the proxy declined HTTP/2."""
    if workload.http2:
        if found := re.search(r"protocol: h2\n.* (\d+) succeeded, 0 failed", output, re.DOTALL):
            return int(found[1])
    elif not (count := parse_wrk_output(output)).failed:
        return count.requests
    raise RuntimeError(output)


def measure_cpu_per_request(
    client: Host, directory: Path, workload: Workload, proxies: Sequence[tuple[Host, int]], seconds: int
) -> list[float]:
    """Return each proxy's CPU microseconds per request. All load generators but one are stopped at any time."""

    def take_turn(load: subprocess.Popen[str]) -> None:
        load.send_signal(signal.SIGCONT)
        with suppress(subprocess.TimeoutExpired):
            load.wait(_TURN_SECONDS if len(proxies) > 1 else None)
        load.send_signal(signal.SIGSTOP)

    before, loads = [read_cpu_seconds(pid) for _, pid in proxies], []
    with ExitStack() as cleanup:
        for host, _ in proxies:
            load = start_load(client, directory, workload, host, seconds * len(proxies))
            cleanup.callback(cleanup.enter_context(load).kill)
            loads.append(load)
            take_turn(load)
        while running := [load for load in loads if load.poll() is None]:
            for load in running:
                take_turn(load)
        return [
            (read_cpu_seconds(pid) - start) / count_requests(workload, load.communicate()[0]) * 1e6
            for (_, pid), start, load in zip(proxies, before, loads, strict=True)
        ]


def schedule_runs(workload: Workload, names: Sequence[str], rounds: int) -> Iterator[Sequence[str]]:
    """Yield the proxies that share each run. The order rotates between rounds.

    Large bodies get uninterrupted runs, because stopping the client amid them raises Traefik's cost more than ours.
    """
    for number in range(rounds):
        offset = number % len(names)
        order = [*names[offset:], *names[:offset]]
        if workload.path == "/":
            yield order
        else:
            yield from ([name] for name in order)


async def compare_proxies(
    seconds: int, rounds: int, *, is_brief: bool, other_hostnames: int = 0
) -> list[Measurement]:
    names = (f"other{number}.example.org" for number in range(other_hostnames))
    others = {name: self_signed(name) for name in names}
    suffix = f" beside {other_hostnames} names" if others else ""
    ours = "installed HAProxy", "HAProxy 3"
    certificate, measurements = self_signed(HOSTNAME), list[Measurement]()
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-web-")))
        (directory / "cert.pem").write_bytes(certificate)
        (directory / "post.lua").write_text(_POST_SCRIPT.format(size=500))
        (directory / "upload.lua").write_text(_POST_SCRIPT.format(size=LARGE_BODY_SIZE))
        (directory / "large").write_bytes(os.urandom(LARGE_BODY_SIZE))
        lab = stack.enter_context(Lab("benchweb"))
        client, hosts = lab.host("client", "10.97.2.1/24"), dict[str, Host]()
        for number, name in enumerate((*ours, "Traefik", "nginx"), 2):
            hosts[name] = lab.host(f"p{number}", f"10.97.2.{number}/24")
            stack.enter_context(run_nginx(hosts[name], directory, f"app{number}", _APP_CONFIG))
        nginx = run_nginx(hosts["nginx"], directory, "proxy", _PROXY_CONFIG)
        pids = {
            "nginx": stack.enter_context(nginx),
            "Traefik": start_traefik(hosts["Traefik"], directory, others),
        }
        installed, newer = (
            run_shoal(hosts[name], directory / hosts[name].address, certificate, others) for name in ours
        )
        proxy, pids[ours[0]] = await stack.enter_async_context(installed)
        with patch.dict(os.environ, PATH=f"{_ENGINES}/haproxy-3/bin:{os.environ['PATH']}"):
            _, pids[ours[1]] = await stack.enter_async_context(newer)

        for title in BESIDE_MANY_HOSTNAMES if others else WORKLOADS:
            workload = WORKLOADS[title]
            if is_brief and not workload.is_published:
                continue
            if is_brief or others:
                workload = workload._replace(peers=("Traefik",))
            samples = {name: list[float]() for name in (*ours, *workload.peers)}
            for group in schedule_runs(workload, list(samples), rounds):
                proxies = [(hosts[name], pids[name]) for name in group]
                costs = await asyncio.to_thread(
                    measure_cpu_per_request, client, directory, workload, proxies, seconds
                )
                for name, cost in zip(group, costs, strict=True):
                    samples[name].append(cost)
            measurements += (
                Measurement(
                    f"web.cpu {title}{suffix}, {name}" + (f" against {peer}" if peer else ""),
                    "µs/request",
                    samples[name],
                    samples.get(peer, ()),
                    workload.goal if peer == "Traefik" else "",
                )
                for peer in workload.peers or ("",)
                for name in ours
            )
        if not others and not is_brief:
            measurements += await measure_many_hostnames(proxy, pids[ours[0]], certificate)
        return measurements


async def measure_many_hostnames(proxy: WebProxy, pid: int, certificate: bytes) -> list[Measurement]:
    names = [f"app{number}.example.org" for number in range(HOSTNAME_COUNT + 1)]
    sites = [*map(build_site, names)]
    config = WebProxyConfig(
        certificates=tuple(WebCertificate(names=(name,), pem=certificate) for name in names[:-1])
    )
    start = time.monotonic()
    problems = await proxy.configure(sites[:-1], config)
    load_time, memory = time.monotonic() - start, read_rss_mib(pid)
    if problems:
        raise RuntimeError(problems[0])
    start = time.monotonic()
    await proxy.configure(sites, config)
    return [
        Measurement(f"web.memory {HOSTNAME_COUNT} names", "MiB", [memory], target="60"),
        Measurement(f"web.seconds {HOSTNAME_COUNT} names", "s", [load_time]),
        Measurement("web.seconds one more name", "s", [time.monotonic() - start]),
    ]


async def _serve_fake_auth(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Respond to a console auth request with an authenticated user."""
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 200 OK\r\nRemote-User: ann\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    writer.close()


def measure_disruptions(seconds: int) -> list[Measurement]:
    """Count failed external requests to a three-node cluster.

    Uses maximum load during one rolling update, then steady load during each kind of disruption.
    """
    directory = Path(tempfile.mkdtemp(prefix="shoal-webdrill-"))
    with Drill(directory, tag="webdrill", network="10.94.9", by_name=True) as drill:

        def add_names() -> None:
            for number in range(100):
                drill.name(f"app{number}.example.org")

        drill.deploy("polite")
        with drill.wrk(seconds) as load:
            drill.update()
            wrk_counts = load.finish()
        with drill.traffic():
            phases = [
                drill.phase("rolling update, stop first", drill.update),
                drill.phase("rolling update, start first", lambda: drill.update("start-first")),
                drill.phase("node drained", lambda: drill.drain("m3")),
                drill.phase("100 new names", add_names),
                drill.phase("leader killed", drill.kill_leader, after=10),
            ]
    shutil.rmtree(directory, ignore_errors=True)
    for phase in phases:
        print(phase)
    names = {True: "kept", False: "new"}
    return [
        *(
            Measurement(
                f"web.failed {phase.name}", f"of {len(phase.samples)}", [len(phase.failures)], target="0"
            )
            for phase in phases
        ),
        *(
            Measurement(
                f"web.failed wrk {names[keep_alive]}", f"of {count.requests}", [count.failed], target="0"
            )
            for keep_alive, count in wrk_counts.items()
        ),
    ]


def fetch_versions() -> ComparedVersions:
    def read(*command: str | Path) -> str:
        output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
        return str(re.findall(r"\d+\.\d+\.\d+", output)[0])

    ours = " and ".join(read(program, "-v") for program in ("haproxy", _ENGINES / "haproxy-3/bin/haproxy"))
    traefik = read(_ENGINES / "traefik/bin/traefik", "version")
    return ComparedVersions(f"Shoal {VERSION} on HAProxy {ours}", f"Traefik {traefik}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--seconds", type=int, default=2, help="of load for each figure and round (default %(default)s)"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--changing",
        type=int,
        default=60,
        help="seconds of wrk while tasks change (default %(default)s); 0: only compare CPU time",
    )
    parser.add_argument("--brief", action="store_true", help="measure only the rows of the manual's table")
    args = parser.parse_args()
    packages = {"wrk": "wrk", "h2load": "nghttp2-client", "nginx": "nginx-light", "haproxy": "haproxy"}
    if missing := [package for tool, package in packages.items() if shutil.which(tool) is None]:
        print(
            f"bench.network.web needs more programs: apt-get install -y --no-install-recommends {' '.join(missing)}",
            file=sys.stderr,
        )
        return 1
    subprocess.run((_ENGINES.parent / "packaging/engines.sh", "traefik", "haproxy-3"), check=True)
    measurements = list[Measurement]()
    for count in (0, HOSTNAME_COUNT):
        measurements += asyncio.run(
            compare_proxies(args.seconds, args.rounds, is_brief=args.brief, other_hostnames=count)
        )
    if args.brief:  # Rows of an earlier run would add their versions to the manual's table.
        publish_results("web", measurements, fetch_versions())
    elif args.changing:
        publish_results("web", [*measurements, *measure_disruptions(args.changing)], fetch_versions())
    else:
        publish_partial_results("web", measurements, fetch_versions())
    return 0


if __name__ == "__main__":
    sys.exit(main())
