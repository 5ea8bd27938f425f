"""What an external CA gives is believed only if it is just what was asked for."""

import json

import pytest

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from manager.ca.external import build_sign_request, get_active_external_cas, parse_sign_response
from shoal_common.api.access.root_ca import RootCA, RootRotation
from shoal_common.api.cluster_spec import CAConfig, ClusterSpec, ExternalCA
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Cluster
from shoal_common.api.states import Role
from shoal_common.rpc.identity import create_csr, generate_private_key
from testkit.assertions import raises_code
from testkit.snapshots import new_cluster

CLUSTER, NODE, OTHER = (id_from_bytes(bytes([number]) * 16) for number in range(1, 4))
NOW = 1_700_000_000.0


def root() -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW, serial=1)


@pytest.fixture(scope="module")
def ours() -> CAKeyPair:
    return root()


def cluster(ours: CAKeyPair, *externals: ExternalCA, rotation: RootRotation | None = None) -> Cluster:
    spec = ClusterSpec(ca_config=CAConfig(external_cas=externals))
    return new_cluster(id=CLUSTER, root_ca=RootCA(cert=ours.certificate), spec=spec, root_rotation=rotation)


def signed(
    by: CAKeyPair, csr: str, *, node_id: str = NODE, role: Role = Role.WORKER, cluster_id: str = CLUSTER
) -> str:
    return issue_node_certificate(
        by, csr, node_id=node_id, role=role, cluster_id=cluster_id, now=NOW, lifetime=60, serial=2
    )


def said(certificate: str) -> bytes:
    return json.dumps(
        {"success": True, "result": {"certificate": certificate}, "errors": [], "messages": []}
    ).encode()


def test_it_is_asked_for_subject_and_names_as_the_cluster_decided() -> None:
    assert build_sign_request("CSR", node_id=NODE, role=Role.MANAGER, cluster_id=CLUSTER) == {
        "certificate_request": "CSR",
        "hosts": ["swarm-manager", NODE],
        "subject": {"CN": NODE, "names": [{"OU": "swarm-manager", "O": CLUSTER}]},
    }


def test_the_certificate_that_was_asked_for_is_taken(ours: CAKeyPair) -> None:
    csr = create_csr(generate_private_key())
    certificate = signed(ours, csr)
    assert (
        parse_sign_response(said(certificate.rstrip()), cluster(ours), csr, node_id=NODE, role=Role.WORKER)
        == certificate
    )


def test_anything_else_is_refused(ours: CAKeyPair) -> None:
    csr = create_csr(generate_private_key())
    for answer, code, details in (
        (b"<html>", "invalid_ca_response", {"reason": "malformed"}),
        (
            json.dumps({"success": False, "errors": [{"code": 1, "message": "bad day"}]}).encode(),
            "csr_rejected",
            {"errors": "bad day"},
        ),
        (json.dumps({"success": True, "result": {}}).encode(), "csr_rejected", {"errors": ""}),
        (said("rubbish"), "not_a_node_certificate", {}),
        (said(signed(ours, csr, node_id=OTHER)), "invalid_ca_response", {"reason": "wrong_subject"}),
        (said(signed(ours, csr, role=Role.MANAGER)), "invalid_ca_response", {"reason": "wrong_subject"}),
        (said(signed(ours, csr, cluster_id=OTHER)), "invalid_ca_response", {"reason": "wrong_subject"}),
        (
            said(signed(ours, create_csr(generate_private_key()))),
            "invalid_ca_response",
            {"reason": "wrong_key"},
        ),
        (said(signed(root(), csr)), "invalid_ca_response", {"reason": "wrong_issuer"}),
    ):
        with raises_code(InvalidArgument, code, **details):
            parse_sign_response(answer, cluster(ours), csr, node_id=NODE, role=Role.WORKER)


def test_endpoints_for_another_root_are_not_asked(ours: CAKeyPair) -> None:
    new = root()
    named, other, unnamed = (
        ExternalCA(url="https://a", ca_cert=ours.certificate),
        ExternalCA(url="https://b", ca_cert=new.certificate),
        ExternalCA(url="https://c"),
    )
    externals = (named, other, unnamed, ExternalCA(url="https://d", ca_cert="rubbish"))
    assert get_active_external_cas(cluster(ours, *externals)) == [named, unnamed]
    assert get_active_external_cas(
        cluster(ours, *externals, rotation=RootRotation(cert=new.certificate))
    ) == [
        other,
        unnamed,
    ]
