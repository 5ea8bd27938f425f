"""A secret that an option reads only gets data that this option can use; what was there before stays in
use.
"""

from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.orchestrator.secret_versions.plan import plan_version_gc
from manager.secrets.secret_consumers import get_usable_secret_data, iter_secret_consumers
from manager.secrets.version_usage import list_version_usage
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.commands import CreateSecret, Renewal, UpdateCluster, UpdateSecret
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import Cluster, Object, Secret, Service, Stack
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SecretSpec, ServiceSpec
from shoal_common.api.stacks.gitops import GitOpsState, Repository
from shoal_common.api.states import Kind
from testkit.assertions import raises_code
from testkit.certificates import Authority
from testkit.snapshots import new_cluster
from tests.remedies.admission import status

AGE_KEY = b"# created: 2026\nAGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX\n"
SSH_KEY = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())


def setting(**labels: str) -> Cluster:
    return new_cluster(
        spec=ClusterSpec(
            labels={f"io.shoal.{name.replace('_', '-')}": value for name, value in labels.items()}
        ),
    )


def site(**options: str) -> Service:
    web = Web(routes=(WebRoute(host="shop.example", port=80),), **options)
    return Service(id="s", spec=ServiceSpec(name="shop"), extensions=Extensions(web=web))


def repository(url: str = "https://git.example/ops", **secrets: str) -> Stack:
    return Stack(id="ops", gitops=GitOpsState(repository=Repository(url=url, **secrets)))


def certificate(home: Path) -> bytes:
    Authority(home).issue("shop")
    return (home / "shop.pem").read_bytes() + (home / "shop-key.pem").read_bytes()


OPTIONS: dict[str, tuple[Object, bytes | Callable[[Path], bytes], str]] = {
    "web-cert": (site(cert="x"), certificate, "web-cert"),
    "web-auth": (site(auth="x"), b"ann:secret", "web-auth"),
    "notify": (setting(notify="secret:x"), b"https://chat.example/", "notify"),
    "acme-dns": (setting(acme_dns="rfc2136=x"), b"server=ns1.example\nkey=k\nsecret=c2VjcmV0", "acme-dns"),
    "dns-provider": (setting(dns_provider="hetzner=x"), b"auth_token=a", "dns-provider"),
    "acme-eab": (setting(acme_eab="x"), b"kid=a\nhmac=c2VjcmV0", "acme-eab"),
    "sign-in-provider": (
        setting(sign_in_provider="issuer=https://id.example,client=shoal,secret=x"),
        b"password",
        "sign-in-provider",
    ),
    "backup-keys": (setting(backup_keys="x"), b"RESTIC_PASSWORD=a", "backup-keys"),
    "backup-ssh-key": (setting(backup_ssh_key="x"), SSH_KEY, "backup-ssh-key"),
    "git key": (repository("git@git.example:ops", credential="x"), SSH_KEY, "git-credential"),
    "git token": (repository(credential="x"), b"token\n", "git-credential"),
    "age-key": (repository(age_key="x"), AGE_KEY, "age-key"),
    "webhook": (repository(webhook="x"), b"password", "webhook"),
}
BAD = {"git token": b"two\nlines", "sign-in-provider": b"two\nlines", "webhook": b" \n"}


def put(snapshot: Snapshot, *objects: Object) -> Snapshot:
    after, refusal = apply_change_set(
        snapshot,
        snapshot.version + 1,
        ChangeSet(at=1, changes=tuple(Put(object=one, base=one.version) for one in objects)),
    )
    assert refusal is None, refusal
    return after


@pytest.mark.parametrize("option", OPTIONS)
def test_a_secret_gets_no_data_that_its_option_could_not_use(option: str, tmp_path: Path) -> None:
    user, data, flag = OPTIONS[option]
    good, bad = data if isinstance(data, bytes) else data(tmp_path), BAD.get(option, b"hello")
    snapshot = put(EMPTY_SNAPSHOT, user)
    with raises_code(InvalidArgument, "invalid_secret_data", secret="x", option=flag):
        admit(snapshot, CreateSecret(id="x", spec=SecretSpec(name="x", data=bad)))
    snapshot = put(snapshot, Secret(id="x", spec=SecretSpec(name="x", data=good)))
    secret = snapshot.secrets["x"]
    with raises_code(InvalidArgument, "invalid_secret_data", secret="x", option=flag):
        admit(
            snapshot,
            UpdateSecret(
                request_id="r",
                id="x",
                version=secret.version,
                spec=SecretSpec(name="x", data=bad),
                renewal=Renewal(),
            ),
        )
    newer = SecretSpec(name="x", data=good + b"\n")
    assert admit(
        snapshot, UpdateSecret(request_id="r", id="x", version=secret.version, spec=newer, renewal=Renewal())
    ).changes
    assert list_version_usage(snapshot, Kind.SECRET, secret)[0].services == (
        ("shop",) if isinstance(user, Service) else ()
    )

    broken = put(snapshot, replace(secret, spec=replace(secret.spec, data=bad)))
    (reader,) = iter_secret_consumers(broken)
    assert get_usable_secret_data(broken, "x", reader.parse) == good, (
        "what an older version took changes nothing"
    )
    assert not plan_version_gc(broken)
    assert (
        "secret x"
        in "".join(f"{trouble.title} {trouble.reason}" for trouble in status(broken, at=0).problems)
        or option == "notify"
    )


def test_a_new_setting_names_a_secret_that_it_can_read() -> None:
    snapshot = put(
        EMPTY_SNAPSHOT, setting(backup_keys="gone"), Secret(id="x", spec=SecretSpec(name="x", data=b"hello"))
    )

    def wanted(**labels: str) -> UpdateCluster:
        assert snapshot.cluster is not None
        return UpdateCluster(
            request_id="r",
            version=snapshot.cluster.spec_version,
            spec=setting(backup_keys="gone", **labels).spec,
        )

    with raises_code(InvalidArgument, "invalid_secret_data", secret="x", option="acme-dns"):
        admit(snapshot, wanted(acme_email="ops@example.org", acme_dns="rfc2136=x"))
    assert admit(snapshot, wanted(acme_email="ops@example.org", acme_dns="rfc2136=y")).changes, (
        "the secret may be created next"
    )
    assert admit(snapshot, wanted(rebalance="1")).changes, "what is lost already stops no other change"


def test_every_repository_password_is_kept_but_no_replaced_storage_key():
    snapshot = put(
        EMPTY_SNAPSHOT, setting(backup_keys="x"), Secret(id="x", spec=SecretSpec(name="x", data=b"-"))
    )
    for password, key in ("a1", "a2", "b2", "c2", "c3"):
        secret, data = snapshot.secrets["x"], f"RESTIC_PASSWORD={password}\nAWS_SECRET_ACCESS_KEY={key}"
        snapshot = put(snapshot, replace(secret, spec=replace(secret.spec, data=data.encode())))
    (pruned,) = plan_version_gc(snapshot)
    assert sorted(pruned.numbers) == [1, 2, 5]
