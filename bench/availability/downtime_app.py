"""The application of the downtime benchmark: a threaded HTTP/1.1 server that stops cleanly on SIGTERM.

A single file that uses only the standard library, because it runs in a minimal image. Each response names the
release, the value of `GREETING` and the process. These variables control it:

    RELEASE         `crashing` exits after 20 s, `fragile` exits on its first request, and `failing` answers
                    every request with 500
    START_SECONDS   the time until it listens
    UPSTREAM        a host to which it passes each request, except for the health check

`GET /crash` makes it exit with an error.
"""

import encodings.idna  # noqa: F401 - the image has only the modules that this file imports
import os
import select
import signal
import threading
import time
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

PORT = 8080
CRASH_AFTER = 20
RELEASE = os.environ.get("RELEASE", "")
PAGE = f"{RELEASE} {os.environ.get('GREETING')} {os.urandom(4).hex()}".encode()

open_requests: set[BaseHTTPRequestHandler] = set()
visitor_answered = threading.Event()


class Server(ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        open_requests.add(self)
        try:
            status, page = self._build_response(self.rfile.read(int(self.headers.get("Content-Length", 0))))
            self.send_response(status)
            self.send_header("Content-Length", str(len(page)))
            self.end_headers()
            self.wfile.write(page)
        finally:
            open_requests.remove(self)
        if self.path == "/":
            visitor_answered.set()

    def do_POST(self) -> None:
        self.do_GET()

    def _build_response(self, body: bytes) -> tuple[int, bytes]:
        if RELEASE == "fragile" and self.path == "/":
            os._exit(1)
        if self.path == "/crash":
            threading.Thread(target=crash).start()
        if self.path != "/" or "UPSTREAM" not in os.environ:
            return 500 if RELEASE == "failing" else 200, PAGE
        upstream = HTTPConnection(os.environ["UPSTREAM"], PORT, timeout=30)
        try:
            upstream.request(self.command, self.path, body)
            response = upstream.getresponse()
            return response.status, response.read()
        except (OSError, HTTPException) as error:
            return 502, repr(error).encode()
        finally:
            upstream.close()

    def log_message(self, *_: object) -> None:
        pass


def exit_between_requests(code: int) -> None:
    while open_requests:
        time.sleep(0.01)
    os._exit(code)


def crash() -> None:
    """Exit just after a response, because no orchestrator could save a request that is in progress."""
    visitor_answered.clear()
    visitor_answered.wait(1)
    time.sleep(0.02)
    exit_between_requests(1)


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    if RELEASE == "crashing":
        threading.Timer(CRASH_AFTER, crash).start()
    time.sleep(float(os.environ["START_SECONDS"]))
    with Server(("", PORT), Handler) as server:
        signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
        server.serve_forever(0.05)
        while select.select([server], [], [], 0)[0]:  # closing the socket would reset these connections
            server.handle_request()
    time.sleep(0.1)  # for the requests on connections that it has just accepted
    exit_between_requests(0)


if __name__ == "__main__":
    main()
