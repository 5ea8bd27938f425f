"""Which parts of a stored setting count as credentials, also if only an earlier version accepted them."""

import pytest

from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.setting_credentials import mask_credentials, restore_credentials
from shoal_common.api.stacks.gitops import GitLocation, InvalidGitLocation, validate_git_location
from shoal_common.http.urls import parse_url
from testkit.snapshots import new_cluster


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("notify", "secret:ops nodes=https://api.telegram.org/bot1:swordfish/sendMessage?chat_id=1"),
        ("notify", "smtp://ann@example.org:swordfish@mail:587/?to=ann@example.org"),
        ("notify", "gotify+https://[2001:db8::1]:8443?token=swordfish"),
        ("notify", "alertmanager+https://alerts:9093"),
        ("acme-server", "https://swordfish@ca.test/directory"),
        ("acme-server", "https://ann:a/b,swordfish@ca.test/directory"),
        ("backup-repository", "sftp://ann:swordfish@nas/backups"),
        ("backup-repository", "s3:key:swordfish@store/bucket"),
        ("backup-repository", "sftp://ann@nas:22//backups"),
        ("backup-repository", "s3:https://store:9000/ann@example.org"),
        ("sign-in-provider", "issuer=https://id.test:8443,client=shoal@example.org,secret=oidc"),
    ],
)
def test_only_credentials_are_masked_and_they_are_restored(name, value):
    cluster = new_cluster(spec=ClusterSpec(labels={f"io.shoal.{name}": value}))
    masked = mask_credentials(cluster)
    assert "swordfish" not in str(masked)
    assert (masked == cluster.spec) is ("swordfish" not in value)
    assert restore_credentials(masked, cluster) == cluster.spec


@pytest.mark.parametrize("url", ["http://ann:swordfish/1@proxy:3128", "socks5://ann:swordfish#@proxy"])
def test_error_about_a_proxy_omits_its_password(url):
    with pytest.raises(InvalidArgument, match="proxy") as caught:
        parse_url(url, schemes=("http",))
    assert "swordfish" not in str(caught.value)


def test_git_url_cannot_have_a_token_in_its_query():
    with pytest.raises(InvalidGitLocation, match="--git-credential"):
        validate_git_location(
            GitLocation("https://git.test/shop.git?private_token=swordfish", "", "stack.yml")
        )
