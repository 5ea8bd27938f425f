"""A root is rotated without a moment at which two nodes that know different things cannot talk, and over when
every node followed.
"""

import ssl
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from msgspec.structs import replace

from manager.ca import trust
from manager.ca.authority import CAKeyPair, create_root_ca, import_root_ca, issue_node_certificate
from manager.ca.rotation import complete_root_rotation, plan_root_rotation
from manager.controlapi.cluster.clusters import update
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.host.node_description import build_tls_info
from shoal_common.api.access.root_ca import JoinTokens, RootCA
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import CAConfig, ClusterSpec, ExternalCA
from shoal_common.api.commands import UpdateCluster
from shoal_common.api.errors import InvalidArgument, OutOfSequence
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Cluster, Node
from shoal_common.api.reports import NodeDescription
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, find_issuer, generate_private_key, parse_issuer
from shoal_common.rpc.tokens import JoinToken, ca_digest, find_token_root, parse_join_token
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster

CLUSTER, HERE, AWAY = (id_from_bytes(bytes([number]) * 16) for number in range(1, 4))
NOW = 1_700_000_000.0
YEARS = 19 * 365 * 86400
"""Handshakes go by the machine's clock, so what they use is valid for long."""


def root() -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW, serial=1)


@pytest.fixture(scope="module")
def old() -> CAKeyPair:
    return root()


def founded(old: CAKeyPair) -> Snapshot:
    tokens = JoinTokens(
        worker=str(JoinToken(ca_digest(old.certificate), "w" * 25)),
        manager=str(JoinToken(ca_digest(old.certificate), "m" * 25)),
    )
    cluster = new_cluster(
        id=CLUSTER, root_ca=RootCA(cert=old.certificate, key=old.key.encode()), join_tokens=tokens
    )
    nodes = [Node(id=node_id) for node_id in (HERE, AWAY)]
    return apply_changes(EMPTY_SNAPSHOT, *(Put(object=one) for one in (cluster, *nodes)))


def cluster_of(snapshot: Snapshot) -> Cluster:
    assert snapshot.cluster is not None
    return snapshot.cluster


def rotated(snapshot: Snapshot, **wanted: object) -> Snapshot:
    """After an update that asks for a rotation."""
    present = cluster_of(snapshot)
    config = CAConfig(**{"force_rotate": present.last_forced_rotation + 1, **wanted})
    spec = ClusterSpec(ca_config=config)
    rotation = plan_root_rotation(present, config, now=NOW, generate_serial=lambda: 7)
    assert rotation is not None
    command = UpdateCluster(
        request_id=str(snapshot.version),
        version=snapshot.version,
        spec=spec,
        rotation=rotation,
        rotation_base=present.version,
    )
    return apply_changes(snapshot, *update(snapshot, command).changes)


def identity(snapshot: Snapshot, role: Role = Role.MANAGER) -> Identity:
    """What a node has that is certified in this state."""
    key, cluster = generate_private_key(), cluster_of(snapshot)
    certificate = issue_node_certificate(
        trust.get_issuing_ca(cluster),
        create_csr(key),
        node_id=HERE,
        role=role,
        cluster_id=CLUSTER,
        now=NOW,
        lifetime=YEARS,
        serial=3,
    )
    return Identity(
        key=key,
        certificate=certificate + trust.get_intermediates(cluster),
        roots=trust.get_trust_bundle(cluster),
    )


def following(snapshot: Snapshot, node_id: str, whose: Identity) -> Snapshot:
    """The node has said that it has that identity."""
    node = snapshot.nodes[node_id]
    return apply_changes(
        snapshot,
        Put(
            object=replace(node, description=NodeDescription(tls_info=build_tls_info(whose))),
            base=node.version,
        ),
    )


def context(whose: Identity, folder: Path, *, server: bool) -> ssl.SSLContext:
    made = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    file = folder / "pair.pem"
    file.write_text(whose.certificate + whose.key)
    made.load_cert_chain(file)
    made.load_verify_locations(cadata=whose.roots)
    made.verify_mode = ssl.CERT_REQUIRED
    return made


def can_talk(client: Identity, server: Identity, folder: Path) -> bool:
    """A handshake in memory, each side demanding a certificate that it trusts."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        context(client, folder, server=False).wrap_bio(to_client, to_server, server_hostname="swarm-manager"),
        context(server, folder, server=True).wrap_bio(to_server, to_client, server_side=True),
    ]
    done = [False, False]
    for _ in range(10):
        for number, end in enumerate(ends):
            try:
                end.do_handshake()
                done[number] = True
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLError:
                return False
    return all(done)


# -- what is asked for ---------------------------------------------------------------------------------------
def test_other_settings_ask_for_no_rotation(old: CAKeyPair) -> None:
    present = cluster_of(founded(old))
    for config in (
        CAConfig(),
        CAConfig(node_cert_expiry=1),
        CAConfig(signing_ca_cert=old.certificate, signing_ca_key=old.key),
    ):
        assert plan_root_rotation(present, config, now=NOW, generate_serial=lambda: 7) is None


def test_a_forced_rotation_draws_a_root_once(old: CAKeyPair) -> None:
    snapshot = rotated(founded(old))
    assert cluster_of(snapshot).root_rotation_in_progress
    assert cluster_of(snapshot).last_forced_rotation == 1
    assert (
        plan_root_rotation(cluster_of(snapshot), CAConfig(force_rotate=1), now=NOW, generate_serial=lambda: 7)
        is None
    )


def test_a_given_root_is_used_and_its_key_is_shown_nowhere(old: CAKeyPair) -> None:
    given = root()
    snapshot = rotated(founded(old), signing_ca_cert=given.certificate, signing_ca_key=given.key)
    cluster = cluster_of(snapshot)
    assert trust.get_issuing_ca(cluster) == given
    assert (cluster.spec.ca_config.signing_ca_cert, cluster.spec.ca_config.signing_ca_key) == ("", "")


def test_roots_that_cannot_be_are_refused(old: CAKeyPair) -> None:
    present, other = cluster_of(founded(old)), root()
    leaf = issue_node_certificate(
        other,
        create_csr(generate_private_key()),
        node_id=HERE,
        role=Role.MANAGER,
        cluster_id=CLUSTER,
        now=NOW,
        lifetime=60,
        serial=2,
    )
    for config, code, details in (
        (CAConfig(signing_ca_cert="no"), "invalid_ca_certificate", {"reason": "not_pem"}),
        (
            CAConfig(signing_ca_cert=other.certificate + old.certificate, signing_ca_key=other.key),
            "invalid_ca_certificate",
            {"reason": "multiple_certificates", "count": 2},
        ),
        (
            CAConfig(signing_ca_cert=leaf, signing_ca_key=other.key),
            "invalid_ca_certificate",
            {"reason": "not_self_signed"},
        ),
        (CAConfig(signing_ca_cert=other.certificate, signing_ca_key=old.key), "certificate_key_mismatch", {}),
        (
            CAConfig(signing_ca_cert=other.certificate, signing_ca_key="no"),
            "invalid_ca_key",
            {"reason": "not_pem"},
        ),
        (CAConfig(signing_ca_cert=other.certificate), "missing_field", {"field": "CAConfig.SigningCAKey"}),
        (CAConfig(signing_ca_key=other.key), "missing_field", {"field": "CAConfig.SigningCACert"}),
    ):
        with raises_code(InvalidArgument, code, **details):
            plan_root_rotation(present, config, now=NOW, generate_serial=lambda: 7)
    with raises_code(InvalidArgument, "invalid_ca_certificate", reason="outside_validity_period"):
        import_root_ca(other.certificate, other.key, now=NOW + 30 * 365 * 86400)


def test_the_key_of_a_given_root_may_be_with_an_external_ca(old: CAKeyPair) -> None:
    given = root()
    snapshot = rotated(
        founded(old), signing_ca_cert=given.certificate, external_cas=(ExternalCA(url="https://ca"),)
    )
    assert trust.get_issuing_ca(cluster_of(snapshot)) == CAKeyPair(certificate=given.certificate, key="")


def test_a_rotation_that_was_drawn_for_another_state_is_out_of_sequence(old: CAKeyPair) -> None:
    snapshot = founded(old)
    rotation = plan_root_rotation(
        cluster_of(snapshot), CAConfig(force_rotate=1), now=NOW, generate_serial=lambda: 7
    )
    command = UpdateCluster(
        request_id="r",
        version=snapshot.version,
        spec=ClusterSpec(ca_config=CAConfig(force_rotate=1)),
        rotation=rotation,
        rotation_base=99,
    )
    with pytest.raises(OutOfSequence):
        update(snapshot, command)


# -- while it is under way -----------------------------------------------------------------------------------
def test_nodes_that_followed_and_nodes_that_did_not_yet_can_talk(old: CAKeyPair, tmp_path: Path) -> None:
    before = founded(old)
    during = rotated(before)
    stayed, followed = identity(before), identity(during)
    told = replace(stayed, roots=followed.roots)
    sides = {"stayed": stayed, "told": told, "followed": followed}
    failed = [
        (one, other)
        for one, client in sides.items()
        for other, server in sides.items()
        if not can_talk(client, server, tmp_path)
    ]
    assert failed == []


def test_afterwards_the_old_root_is_worth_nothing(old: CAKeyPair, tmp_path: Path) -> None:
    before = founded(old)
    during = rotated(before)
    after = during
    for node_id in (HERE, AWAY):
        after = following(after, node_id, identity(during))
    (change,) = complete_root_rotation(after)
    after = apply_changes(after, change)
    fresh, stayed = identity(after), identity(before)
    assert trust.get_trust_bundle(cluster_of(after)).count("BEGIN CERTIFICATE") == 1
    assert can_talk(fresh, identity(during), tmp_path), "a chain that is longer than needed does no harm"
    assert not can_talk(stayed, fresh, tmp_path)
    assert not can_talk(replace(stayed, roots=stayed.roots + fresh.roots), fresh, tmp_path), (
        "its certificate is of the old root"
    )


@pytest.mark.slow
def test_a_root_with_an_rsa_key_works_too(old: CAKeyPair, tmp_path: Path) -> None:
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
    template = x509.load_pem_x509_certificate(old.certificate.encode())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "our own")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(5)
        .not_valid_before(template.not_valid_before_utc)
        .not_valid_after(template.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    text = certificate.public_bytes(serialization.Encoding.PEM).decode()
    before = founded(old)
    during = rotated(before, signing_ca_cert=text, signing_ca_key=pem)
    assert can_talk(identity(before), identity(during), tmp_path)
    assert can_talk(identity(during), identity(before), tmp_path)


def test_a_second_rotation_takes_over_from_the_first(old: CAKeyPair, tmp_path: Path) -> None:
    before = founded(old)
    first = rotated(before)
    second = rotated(first)
    stayed, early, late = identity(before), identity(first), identity(second)
    assert trust.get_trust_bundle(cluster_of(second)).count("BEGIN CERTIFICATE") == 3
    told = replace(early, roots=late.roots)
    assert all(
        can_talk(one, other, tmp_path)
        for one, other in ((stayed, late), (early, late), (told, late), (late, told))
    )


def test_a_rotation_is_taken_back_by_rotating_to_the_root_before(old: CAKeyPair, tmp_path: Path) -> None:
    before = founded(old)
    first = rotated(before)
    back = rotated(first, signing_ca_cert=old.certificate, signing_ca_key=old.key)
    assert can_talk(identity(before), identity(back), tmp_path)
    assert can_talk(identity(first), identity(back), tmp_path)
    assert trust.get_issuing_ca(cluster_of(back)) == old


def test_both_tokens_let_in_during_and_each_proves_just_its_own_root(old: CAKeyPair) -> None:
    before = founded(old)
    during = rotated(before)
    bundle = trust.get_trust_bundle(cluster_of(during))
    former, present = (
        parse_join_token(cluster_of(before).join_tokens.worker),
        parse_join_token(cluster_of(during).join_tokens.worker),
    )
    assert former.secret == present.secret
    assert find_token_root(former, bundle) == old.certificate
    assert find_token_root(present, bundle) == trust.get_issuing_ca(cluster_of(during)).certificate
    assert find_token_root(present, old.certificate + "rubbish") is None


# -- the end -------------------------------------------------------------------------------------------------
def test_it_is_over_when_every_node_followed_or_is_gone(old: CAKeyPair) -> None:
    before = founded(old)
    assert not complete_root_rotation(before)
    during = rotated(before)
    half = following(following(during, HERE, identity(during)), AWAY, identity(before))
    assert not complete_root_rotation(half)
    (over,) = complete_root_rotation(following(half, AWAY, identity(during)))
    assert isinstance(over.object, Cluster)
    assert (over.object.root_rotation, over.object.root_rotation_in_progress) == (None, False)
    assert over.object.root_ca.cert == trust.get_issuing_ca(cluster_of(during)).certificate
    gone = replace(half, nodes=following(during, HERE, identity(during)).nodes.delete(AWAY))
    assert complete_root_rotation(gone)


def test_a_node_says_whose_certificate_it_has(old: CAKeyPair) -> None:
    during = rotated(founded(old))
    whose = identity(during)
    assert find_issuer(whose) == parse_issuer(trust.get_issuing_ca(cluster_of(during)).certificate)
    assert build_tls_info(whose).trust_root == trust.get_trust_bundle(cluster_of(during))
    assert (
        find_issuer(
            replace(
                whose,
                certificate=whose.certificate.split("-----END")[0] + "-----END CERTIFICATE-----\n",
                roots=root().certificate,
            )
        )
        is None
    )
