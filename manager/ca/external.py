"""Node certificate signing by an external CA, using the CFSSL protocol (a JSON POST over HTTPS).

The request specifies the subject and SANs. The returned certificate must match them and the CSR's public key,
and must be issued by the cluster's root CA.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from msgspec import Struct

from manager.ca.cfssl import post_sign_request
from manager.ca.trust import get_issuing_ca, get_trust_bundle
from shoal_common.api.cluster_spec import ExternalCA
from shoal_common.api.errors import InvalidArgument, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Cluster
from shoal_common.api.states import Role
from shoal_common.http.trust import load_client_context
from shoal_common.http.urls import strip_url_credentials
from shoal_common.rpc.identity import CertificateInfo, Identity, parse_certificate, role_name
from shoal_common.rpc.tls import load_identity

log = logging.getLogger(__name__)

SIGN_TIMEOUT = 4.0
"""Timeout per endpoint, in seconds. Endpoints are tried sequentially."""


class Signer(Protocol):
    async def sign(self, cluster: Cluster, csr: str, *, node_id: Id, role: Role) -> str:
        """Sign the CSR and return a PEM certificate. Raises Unavailable if no endpoint issues a valid one."""
        ...


def get_active_external_cas(cluster: Cluster) -> Sequence[ExternalCA]:
    """Return the external CAs that sign with the current root, including any without a `ca_cert`."""
    issuer = get_issuing_ca(cluster).certificate
    external_cas = cluster.spec.ca_config.external_cas
    return [
        endpoint
        for endpoint in external_cas
        if not endpoint.ca_cert or _is_same_certificate(endpoint.ca_cert, issuer)
    ]


def _is_same_certificate(first_pem: str, second_pem: str) -> bool:
    try:
        return x509.load_pem_x509_certificate(first_pem.encode()) == x509.load_pem_x509_certificate(
            second_pem.encode()
        )
    except ValueError:
        return False


class _CfsslError(Struct, frozen=True):
    message: str = ""


class _CfsslResult(Struct, frozen=True):
    certificate: str = ""


class _CfsslResponse(Struct, frozen=True):
    success: bool = False
    result: _CfsslResult | None = None
    errors: tuple[_CfsslError, ...] = ()


def build_sign_request(csr: str, *, node_id: Id, role: Role, cluster_id: Id) -> Mapping[str, Any]:
    """Build the request body for CFSSL's `sign` endpoint."""
    org_unit = role_name(role)
    subject = {"CN": node_id, "names": [{"OU": org_unit, "O": cluster_id}]}
    return {"hosts": [org_unit, node_id], "certificate_request": csr, "subject": subject}


def parse_sign_response(response: bytes, cluster: Cluster, csr: str, *, node_id: Id, role: Role) -> str:
    """Extract the PEM certificate from a CFSSL response.

    Raises InvalidArgument if the certificate does not match the request.
    """
    try:
        decoded = msgspec.json.decode(response, type=_CfsslResponse)
    except msgspec.MsgspecError as error:
        raise InvalidArgument(
            "invalid CFSSL response", code="invalid_ca_response", reason="malformed"
        ) from error
    if not decoded.success or decoded.result is None or not decoded.result.certificate:
        reasons = "; ".join(error.message for error in decoded.errors)
        raise InvalidArgument(
            f"signing request rejected: {reasons or 'no reason given'}", code="csr_rejected", errors=reasons
        )
    pem = decoded.result.certificate
    certificate_info = parse_certificate(pem)
    certificate = x509.load_pem_x509_certificate(pem.encode())
    # Don't trust the external CA blindly: a wrong subject could turn a worker into a manager.
    if (certificate_info.node_id, certificate_info.role, certificate_info.cluster_id) != (
        node_id,
        role,
        cluster.id,
    ):
        raise InvalidArgument(
            "the issued certificate does not match the requested node or role",
            code="invalid_ca_response",
            reason="wrong_subject",
        )
    if certificate.public_key() != x509.load_pem_x509_csr(csr.encode()).public_key():
        raise InvalidArgument(
            "the issued certificate does not match the requested public key",
            code="invalid_ca_response",
            reason="wrong_key",
        )
    issuer = x509.load_pem_x509_certificate(get_issuing_ca(cluster).certificate.encode())
    try:
        # Peers have no intermediates, so the root must be the direct issuer.
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature) as error:
        raise InvalidArgument(
            "the issued certificate is not signed by the cluster's root CA",
            code="invalid_ca_response",
            reason="wrong_issuer",
        ) from error
    _check_subject_alt_names(certificate, certificate_info)
    # The caller appends the chain, which must start on a new line.
    return pem if pem.endswith("\n") else pem + "\n"


def _check_subject_alt_names(certificate: x509.Certificate, certificate_info: CertificateInfo) -> None:
    """Check that the SANs include the node ID and role, which peers verify instead of addresses."""
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names = extension.value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        names = []
    if not {certificate_info.node_id, role_name(certificate_info.role)} <= set(names):
        raise InvalidArgument(
            "the issued certificate is missing the requested subject alternative names",
            code="invalid_ca_response",
            reason="missing_names",
        )


class CfsslSigner:
    """Signer that tries each external CA in order, authenticating with this manager's certificate."""

    def __init__(self, identity: Callable[[], Identity], *, timeout: float = SIGN_TIMEOUT) -> None:
        self._identity = identity
        self._timeout = timeout

    async def sign(self, cluster: Cluster, csr: str, *, node_id: Id, role: Role) -> str:
        body = msgspec.json.encode(build_sign_request(csr, node_id=node_id, role=role, cluster_id=cluster.id))
        failures = []
        for endpoint in get_active_external_cas(cluster):
            try:
                response = await self._post(endpoint, get_trust_bundle(cluster), body)
                return parse_sign_response(response, cluster, csr, node_id=node_id, role=role)
            except (OSError, ValueError, ShoalError) as error:  # RemoteProtocolError is a ValueError
                failures.append(
                    f"{strip_url_credentials(endpoint.url)}: {str(error) or type(error).__name__}"
                )
                log.warning("external CA request failed: %s", failures[-1])
        reason = "; ".join(failures) or "no external CA is configured for the current root"
        raise Unavailable(
            f"failed to get a certificate for node {node_id} from an external CA: {reason}",
            code="external_ca_failed",
            node=node_id,
        )

    async def _post(self, endpoint: ExternalCA, roots: str, body: bytes) -> bytes:
        context = await load_client_context()
        context.load_verify_locations(cadata=roots + endpoint.ca_cert)
        # The client certificate authenticates this manager to the CA.
        load_identity(context, self._identity())
        try:
            async with asyncio.timeout(self._timeout):
                return await post_sign_request(endpoint.url, body, context)
        except TimeoutError as error:
            raise Unavailable(f"request timed out after {self._timeout:g} s", code="timeout") from error
