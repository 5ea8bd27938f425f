"""CFSSL-compatible signing server for testing a swarm with an external CA.

    python -m testkit.servers.external_ca DIRECTORY ADDRESS PORT

Signs with DIRECTORY/ca.pem and appends each request's subject to DIRECTORY/asked.
"""

import datetime
import ipaddress
import json
import ssl
import sys
import time
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from manager.ca.authority import create_root_ca
from shoal_common.rpc.identity import generate_private_key, load_key


def make_ca(directory: Path) -> None:
    """Create ca.pem and ca.key in `directory`."""
    root = create_root_ca(
        generate_private_key(), cluster_id="an authority outside", now=time.time(), serial=int(time.time())
    )
    (directory / "ca.pem").write_text(root.certificate)
    (directory / "ca.key").write_text(root.key)


class Authority:
    """A CA loaded from ca.pem and ca.key in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._certificate = x509.load_pem_x509_certificate((directory / "ca.pem").read_bytes())
        self._key = load_key((directory / "ca.key").read_bytes())

    def _issue(self, subject: x509.Name, key: Any, names: list[x509.GeneralName]) -> str:
        now = datetime.datetime.now(datetime.UTC)
        certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._certificate.subject)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(hours=1))
            .not_valid_after(now + datetime.timedelta(days=30))
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(
                x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
                critical=False,
            )
            .sign(self._key, hashes.SHA256())
        )
        return certificate.public_bytes(serialization.Encoding.PEM).decode()

    def sign(self, request: bytes) -> bytes:
        """Handle a CFSSL sign request and return the JSON response body."""
        payload = json.loads(request)
        with (self._directory / "asked").open("a") as log:
            log.write(json.dumps(payload["subject"]) + "\n")
        csr = x509.load_pem_x509_csr(payload["certificate_request"].encode())
        subject_fields = payload["subject"]["names"][0]
        subject = x509.Name(
            [
                x509.NameAttribute(NameOID.ORGANIZATION_NAME, subject_fields["O"]),
                x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, subject_fields["OU"]),
                x509.NameAttribute(NameOID.COMMON_NAME, payload["subject"]["CN"]),
            ]
        )
        certificate = self._issue(
            subject, csr.public_key(), [x509.DNSName(name) for name in payload["hosts"]]
        )
        return json.dumps(
            {"success": True, "result": {"certificate": certificate}, "errors": [], "messages": []}
        ).encode()

    def context(self, address: str) -> ssl.SSLContext:
        key = generate_private_key()
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, address)])
        certificate = self._issue(
            name, load_key(key).public_key(), [x509.IPAddress(ipaddress.ip_address(address))]
        )
        (self._directory / "server.pem").write_text(certificate + key)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self._directory / "server.pem")
        return context


class Endpoint(BaseHTTPRequestHandler):
    """HTTP handler for the CFSSL sign API."""

    def __init__(self, authority: Authority, *connection: Any) -> None:
        self._authority = authority
        super().__init__(*connection)

    def do_GET(self) -> None:
        self.send_error(HTTPStatus.METHOD_NOT_ALLOWED)

    def do_POST(self) -> None:
        if self.path != "/api/v1/cfssl/sign":
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        response = self._authority.sign(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)


def main() -> None:
    directory, address, port = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
    authority = Authority(directory)
    server = ThreadingHTTPServer((address, port), partial(Endpoint, authority))
    server.socket = authority.context(address).wrap_socket(server.socket, server_side=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
