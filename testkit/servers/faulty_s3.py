"""A proxy in front of an S3 server that misbehaves on request.

    python -m testkit.servers.faulty_s3 LISTEN_ADDRESS PORT UPSTREAM_PORT MODE_FILE

The file is read for each request. It is empty, or names one of `_REJECTIONS` or `hang`. The upstream server
listens on loopback.
"""

import sys
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

_REJECTIONS = {
    "deny-writes": ("PUT", 403, "AccessDenied", "Access Denied."),
    "deny-deletes": ("DELETE", 403, "AccessDenied", "Access Denied."),
    # No pattern in Shoal matches this wording.
    "quota": ("PUT", 400, "XMinioAdminBucketQuotaExceeded", "Bucket quota exceeded"),
}
_HOP_HEADERS = ("connection", "transfer-encoding", "content-length")


def main(address: str, port: str, upstream_port: str, mode_file: str) -> None:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def relay(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            while (mode := Path(mode_file).read_text()) == "hang":
                time.sleep(0.5)
            method, status, code, message = _REJECTIONS.get(mode, ("", 0, "", ""))
            # Like the policy of an append-only bucket, which must let restic remove its locks.
            if self.command == method and not (method == "DELETE" and "/locks/" in self.path):
                error = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
                self.respond(status, [("Content-Type", "application/xml")], error, len(error))
                return
            upstream = HTTPConnection("127.0.0.1", int(upstream_port))
            upstream.request(self.command, self.path, body, dict(self.headers))
            response = upstream.getresponse()
            content = response.read()
            length = int(response.getheader("Content-Length", len(content)))
            self.respond(response.status, response.getheaders(), content, length)
            upstream.close()

        def respond(self, status: int, headers: list[tuple[str, str]], content: bytes, length: int) -> None:
            self.send_response_only(status)
            for name, value in headers:
                if name.lower() not in _HOP_HEADERS:
                    self.send_header(name, value)
            self.send_header("Content-Length", str(length))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay  # noqa: N815 - the base class's names

    ThreadingHTTPServer((address, int(port)), Handler).serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
