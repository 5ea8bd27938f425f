"""A git repository with a working tree, served over HTTP by `git http-backend`."""

import os
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import urlsplit

from testkit.netlab import Host
from testkit.ports import free_port

LFS_POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 5\n"
_AUTHOR = {
    f"GIT_{who}_{what}": "tests@example.org" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")
}


class Repository:
    """A bare repository and its working tree. Tests write to `tree`; clients fetch pushed commits from `url`."""

    def __init__(self, directory: Path, name: str = "") -> None:
        """Repositories with different names in one directory are served together."""
        self.bare, self.tree, self.url = directory / f"{name or 'ops'}.git", directory / (name or "tree"), ""
        self.tree.mkdir()
        self.git("init", "--quiet", "--bare", "--initial-branch=main", str(self.bare))
        self.git("init", "--quiet", "--initial-branch=main")

    def git(self, *args: str) -> str:
        environment = {**os.environ, **_AUTHOR, "GIT_CONFIG_GLOBAL": os.devnull}
        return subprocess.run(
            ("git", *args), cwd=self.tree, env=environment, capture_output=True, text=True, check=True
        ).stdout.strip()

    def add_submodule(self, path: str, other: Repository, url: str = "") -> None:
        self.git("-c", "protocol.file.allow=always", "submodule", "add", str(other.bare), path)
        self.git("config", "--file=.gitmodules", f"submodule.{path}.url", url or f"../{other.bare.name}")

    def push(self, subject: str, **files: str) -> str:
        """Commit and push `files` and return the commit ID. `__` in a file name is replaced with a dot."""
        for name, text in files.items():
            (self.tree / name.replace("__", ".")).write_text(text)
        self.git("add", "--all")
        self.git("commit", "--quiet", "--allow-empty", "--message", subject)
        self.git("push", "--quiet", "--force", str(self.bare), "HEAD:main")
        return self.git("rev-parse", "HEAD")


@contextmanager
def serve_repository(
    repository: Repository,
    login: str = "",
    *,
    host: Host | None = None,
    on_request: Callable[[str], object] = str,
    moved_to: str = "/ops.git",
) -> Iterator[None]:
    """Serve the repository on loopback, or on a lab host.

    `login` is the USER:PASSWORD required for basic auth. `on_request` is called with each request path before
    responding. The path /ops redirects to `moved_to`.
    """

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if login and self.headers.get("Authorization") != f"Basic {b64encode(login.encode()).decode()}":
                self.send_response(401)
                self.send_header("WWW-Authenticate", "Basic realm=git")
                self.end_headers()
                return
            path, _, query = self.path.partition("?")
            if ".git/" not in path:
                self.send_response(301)  # like a git host after a repository is renamed
                self.send_header("Location", f"{moved_to}/{self.path.partition('/ops/')[2]}")
                self.end_headers()
                return
            on_request(path)
            cgi_env = {
                "GIT_PROJECT_ROOT": str(repository.bare.parent),
                "GIT_HTTP_EXPORT_ALL": "1",
                "PATH_INFO": path,
                "QUERY_STRING": query,
                "REQUEST_METHOD": self.command,
                "CONTENT_TYPE": self.headers.get("Content-Type", ""),
                "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
                "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
            }
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            cgi_output = subprocess.run(
                ("git", "http-backend"),
                input=body,
                env={**os.environ, **cgi_env},
                capture_output=True,
                check=False,
            ).stdout
            head, _, content = cgi_output.partition(b"\r\n\r\n")
            headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
            self.send_response(int(headers.pop("Status", "200").split()[0]))
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        do_POST = do_GET  # noqa: N815 - name required by http.server

        def log_message(self, *_: object) -> None:
            pass

    port = urlsplit(repository.url).port or free_port()  # reuse the port after a restart
    address = "127.0.0.1" if host is None else host.address
    with nullcontext() if host is None else host.inside():
        server = ThreadingHTTPServer((address, port), Handler)
    repository.url = f"http://{address}:{server.server_port}/{repository.bare.name}"
    thread = Thread(target=server.serve_forever)
    thread.start()
    try:
        yield
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
