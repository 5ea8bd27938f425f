"""A volume and log driver that runs as a managed Docker plugin. See `testkit.engines.managed_plugin`."""

import fcntl
import json
import os
import signal
import socketserver
import threading
from pathlib import Path
from typing import Any

VOLUMES: set[str] = set()
LOGS: dict[str, bytearray] = {}
DISK_MOUNTS: list[int] = []
"""A locked descriptor for each mount of `disk`."""


def attach_disk() -> object:
    descriptor = os.dup(DISK_MOUNTS[0]) if DISK_MOUNTS else os.open("/shared", os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return {"Err": "the disk is attached to another node"}
    DISK_MOUNTS.append(descriptor)
    return {"Mountpoint": "/storage"}


def collect(fifo: str, entries: bytearray) -> None:
    with Path(fifo).open("rb", buffering=0) as stream:
        while data := stream.read(65536):
            entries += data


def respond(method: str, request: Any) -> object:
    match method:
        case "/VolumeDriver.Create":
            VOLUMES.add(request["Name"])
        case "/VolumeDriver.Get":
            return {"Volume": request} if request["Name"] in VOLUMES else {"Err": "no such volume"}
        case "/VolumeDriver.List":
            return {"Volumes": [{"Name": name} for name in VOLUMES]}
        case "/VolumeDriver.Mount" if request["Name"] == "disk":
            return attach_disk()
        case "/VolumeDriver.Unmount" if request["Name"] == "disk":
            os.close(DISK_MOUNTS.pop())
        case "/VolumeDriver.Mount" | "/VolumeDriver.Path":
            has_directory = Path("/shared", request["Name"]).is_dir()
            return {"Mountpoint": f"/storage/{request['Name']}" if has_directory else "/storage"}
        case "/LogDriver.Capabilities":
            return {"Cap": {"ReadLogs": True}}
        case "/LogDriver.StartLogging":
            entries = LOGS.setdefault(request["Info"]["ContainerID"], bytearray())
            threading.Thread(target=collect, args=(request["File"], entries), daemon=True).start()
        case "/LogDriver.ReadLogs":
            return bytes(LOGS.get(request["Info"]["ContainerID"], b""))
        case _:
            pass
    return {}


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        if not (start := self.rfile.readline()):  # the engine checks that the socket is open
            return
        headers = dict(line.lower().split(b":", 1) for line in iter(self.rfile.readline, b"\r\n"))
        request = json.loads(self.rfile.read(int(headers.get(b"content-length", 0))) or "{}")
        response = respond(start.split()[1].decode(), request)
        body = response if isinstance(response, bytes) else json.dumps(response).encode()
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + body)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    Path("/run/docker/plugins/driver.sock").unlink(missing_ok=True)
    socketserver.ThreadingUnixStreamServer("/run/docker/plugins/driver.sock", Handler).serve_forever()
