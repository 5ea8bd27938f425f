"""Whether the kernel may be programmed, and does what it must, asked once."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from shoal_common.kernel.netns import enter_new_netns
from testkit.assertions import GoldenTable
from worker.data_plane.datapath_factory import DatapathChoice
from worker.data_plane.kernel.nft import NftError, open_ruleset
from worker.data_plane.kernel.probes import (
    NFT_VERSION_HINT,
    check_kernel_support,
    find_missing_capabilities,
    load_table,
)
from worker.data_plane.plan.tables import Chain, Table

GOLDEN = GoldenTable("data_plane")

ALL = f"Name:\tshoald\nCapPrm:\t{0:016x}\nCapEff:\t{(1 << 41) - 1:016x}\n"


def without(*bits: int) -> str:
    return f"CapEff:\t{(1 << 41) - 1 & ~sum(1 << bit for bit in bits):016x}\n"


@pytest.mark.parametrize(
    ("status", "missing"),
    [
        (ALL, []),
        (without(12), ["CAP_NET_ADMIN"]),
        (without(21, 12, 3), ["CAP_NET_ADMIN", "CAP_SYS_ADMIN"]),
        ("Name:\tx\n", ["CAP_NET_ADMIN", "CAP_SYS_ADMIN"]),
    ],
)
def test_the_effective_capabilities_count(status: str, missing: list[str]) -> None:
    assert find_missing_capabilities(status) == missing


TRY = "import json; from worker.data_plane.kernel.probes import probe_kernel_features as probe; print(json.dumps(probe()))"


def lacking_without(capability: str) -> dict[str, str]:
    """What a process without it finds missing."""
    command = ("setpriv", f"--bounding-set=-{capability}", sys.executable, "-c", TRY)
    done = subprocess.run(command, capture_output=True, text=True, check=True, cwd=Path(__file__).parents[4])
    found: dict[str, str] = json.loads(done.stdout)
    return found


@pytest.mark.slow
@pytest.mark.root
def test_each_probe_fails_where_the_kernel_refuses_what_it_tries() -> None:
    assert lacking_without("net_admin").keys() == {
        "nftables",
        "connection tracking",
        "VXLAN",
        "policy routing",
        "bridging",
    }
    assert lacking_without("sys_admin") == {"network namespaces": "Operation not permitted"}


@pytest.mark.root
@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        (
            "masquerade",
            "Could not process rule: Operation not supported (masquerade)",
        ),  # by the kernel, in a chain that filters
        ("ip daddr nowhere . 7 accept", f"(ip daddr nowhere . 7 accept): {NFT_VERSION_HINT}"),
    ],
)
def test_the_rule_that_is_refused_is_named_and_whether_nftables_is_too_old(rule: str, reason: str) -> None:
    chain = Chain(hook="type filter hook forward priority 0", rules=("accept", rule))
    with enter_new_netns(), closing(open_ruleset(None)) as rules, pytest.raises(NftError) as refused:
        load_table(rules, Table(family="ip", name="tried", chains={"through": chain}))
    assert str(refused.value).endswith(reason)


@pytest.mark.root
def test_with_all_rights_nothing_stands_against_the_kernels_plane() -> None:
    if missing := find_missing_capabilities(Path("/proc/self/status").read_text()):
        pytest.skip(f"needs {missing}")
    assert check_kernel_support() == ""


def test_a_choice_says_what_it_is_and_what_is_missing_then() -> None:
    assert (DatapathChoice().name, DatapathChoice().summary, DatapathChoice().warnings) == (
        "nftables",
        "nftables",
        (),
    )
    other = DatapathChoice("the daemon runs without CAP_NET_ADMIN")
    assert other.name == "userspace"
    (warning,) = other.warnings
    GOLDEN.check("userspace warning", warning)
    for missing in ("client", "Overlay networks", "virtual IPs", "service discovery"):
        assert missing in warning
