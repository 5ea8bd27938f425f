"""The demo's web server where tasks are plain processes. It gives the same answer as `demo_web.sh`."""

import os
import socketserver
import sys
from pathlib import Path

SECRET = Path("run/secrets/greeting")


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        while self.rfile.readline().strip():
            pass
        secret = SECRET.read_text() if SECRET.exists() else ""
        body = f"task={os.environ['TASK']} node={os.environ['NODE']} client={self.client_address[0]} secret={secret}"
        self.wfile.write(f"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n{body}\n".encode())


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128


if __name__ == "__main__":
    Server((os.environ["LOOPBACK_ADDRESS"], int(sys.argv[1])), Handler).serve_forever()
