"""Builds the ACME data distributed to nodes with their endpoints: certificates and the thumbprint."""

from collections.abc import Iterator

from manager.store.snapshot import Snapshot
from manager.web.certificates.plan import find_managed_names, get_acme_settings
from shoal_common.api.ingress.web import WebCertificate


def iter_web_certificates(snapshot: Snapshot) -> Iterator[WebCertificate]:
    """Yield the certificates of all hostnames in use.

    Expired certificates are included, because a browser warning is better than a failed connection.
    """
    names = find_managed_names(snapshot)
    for certificate in sorted(snapshot.certificates.values(), key=lambda certificate: certificate.id):
        if certificate.pem and certificate.id in names:
            yield WebCertificate(names=(certificate.id,), pem=certificate.pem)


def get_account_thumbprint(snapshot: Snapshot) -> str:
    """Return the account thumbprint that nodes use for HTTP-01 responses, or "" if there is no account."""
    account = None if snapshot.cluster is None else snapshot.cluster.acme_account
    if account is None or get_acme_settings(snapshot) is None:
        return ""
    return account.thumbprint
