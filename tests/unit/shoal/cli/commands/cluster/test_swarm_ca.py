"""What is said while a root certificate is rotated."""

from shoal.cli.commands.cluster.swarm_ca import format_rotation_progress
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


def test_only_nodes_that_are_away_are_named() -> None:
    nodes = [
        {
            "ID": name,
            "Status": {"State": state},
            "Description": {"Hostname": name, "TLSInfo": {"CertIssuerPublicKey": root}},
        }
        for name, state, root in (("m1", "ready", "new"), ("w1", "ready", "old"), ("w2", "down", "old"))
    ]
    assert format_rotation_progress(nodes[:2], "new") == "rotated TLS certificates: 1/2 nodes"
    GOLDEN.check("CA rotation: node is down", format_rotation_progress(nodes, "new"))
