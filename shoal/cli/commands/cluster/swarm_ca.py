"""`swarm ca`: show and rotate the swarm's root CA.

Nodes authenticate each other with certificates signed by the root CA. A rotation reissues every node's
certificate from the new root. Both roots are trusted until it completes, so there is no downtime.
"""

from collections.abc import Callable, Sequence
from typing import Any

from shoal.cli.commands.cluster.swarm import submit_swarm_spec
from shoal.cli.framework.command import Command, Waits
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import DURATION, SWITCH, Flag, ParsedArguments
from shoal.client.flags.swarm import EXTERNAL_CA, PEM_FILE
from shoal.client.waiting import Waiter
from shoal_common.text.suggestion import Suggestion

ROTATION_FLAGS = ("ca-cert", "ca-key", "cert-expiry", "external-ca")
"""Flags that require --rotate."""


def _show_or_rotate_ca(session: Session, parsed: ParsedArguments) -> None:
    """Print the root certificate, or rotate the CA.

    The API has no rotation endpoint. Incrementing `ForceRotate` in the swarm spec makes the managers generate
    a new root.
    """
    flags, client = parsed.flags, session.client
    if not flags.is_enabled("rotate"):
        if flags.has_any(*ROTATION_FLAGS):
            flag_name = next(name for name in ROTATION_FLAGS if name in flags)
            raise CliError(f"`--{flag_name}` flag requires the `--rotate` flag to update the CA")
        _print_root_certificate(session)
        return
    swarm = client.get("/swarm")
    spec = dict(swarm["Spec"])
    ca: dict[str, Any] = dict(spec.get("CAConfig") or {})
    if "ca-cert" in flags and not flags.has_any("ca-key", "external-ca"):
        raise CliError("cannot rotate the CA: --ca-cert requires --ca-key or --external-ca")
    # Supplying a certificate already triggers a rotation.
    ca["ForceRotate"] = int(ca.get("ForceRotate") or 0) + (0 if "ca-cert" in flags else 1)
    for flag, field in (
        ("ca-cert", "SigningCACert"),
        ("ca-key", "SigningCAKey"),
        ("cert-expiry", "NodeCertExpiry"),
    ):
        if flag in flags:
            ca[field] = flags.value(flag)
    if "external-ca" in flags:
        ca["ExternalCAs"] = flags.get_list("external-ca")
    submit_swarm_spec(session, swarm, {**spec, "CAConfig": ca})
    if not flags.is_enabled("detach"):
        wait_for_ca_rotation(session, report=None if flags.is_enabled("quiet") else session.print_line)
        _print_root_certificate(session)


def _print_root_certificate(session: Session) -> None:
    """Print the root CA certificate, for clients that need to trust it."""
    certificate = (session.client.get("/swarm").get("TLSInfo") or {}).get("TrustRoot")
    if not certificate:
        raise CliError("No CA information available")
    session.print_text(certificate.rstrip("\n"))


def wait_for_ca_rotation(session: Session, *, report: Callable[[str], None] | None) -> None:
    """Wait until every node has a certificate from the new root and trusts only that root."""
    last_line = ""
    ongoing = f"The rotation continues in the background. To follow it, run `{Suggestion('node ls')}`"
    with Waiter(session, ongoing) as waiter:
        while (swarm := waiter.get("/swarm")).get("RootRotationInProgress"):
            # A node has rotated once its certificate is issued by the new root.
            root_key = (swarm.get("TLSInfo") or {}).get("CertIssuerPublicKey")
            line = format_rotation_progress(waiter.get("/nodes"), root_key)
            if report is not None and line != last_line:
                report(line)
                last_line = line
            waiter.pause()


def format_rotation_progress(nodes: Sequence[Any], root_key: Any) -> str:
    """Format the number of rotated nodes, and name any down nodes that block the rotation."""
    pending = [node for node in nodes if _get_issuer_key(node) != root_key]
    line = f"rotated TLS certificates: {len(nodes) - len(pending)}/{len(nodes)} nodes"
    # Only name down nodes: the others rotate within seconds.
    down_nodes = [node for node in pending if node["Status"]["State"] == "down"]
    if not down_nodes:
        return line
    names = sorted(str(node["Description"].get("Hostname") or node["ID"]) for node in down_nodes)
    return (
        f"{line}, waiting for {', '.join(names)} (down). Start the nodes that are down, or remove them with "
        f"`{Suggestion('node rm --force')}`"
    )


def _get_issuer_key(node: Any) -> Any:
    return ((node.get("Description") or {}).get("TLSInfo") or {}).get("CertIssuerPublicKey")


ca = Command(
    "ca",
    _show_or_rotate_ca,
    help="Show or rotate the root CA",
    flags=(
        Flag("ca-cert", PEM_FILE, "Certificate file of the new root CA (PEM)", complete="file"),
        Flag("ca-key", PEM_FILE, "Private key file of the new root CA (PEM)", complete="file"),
        Flag(
            "cert-expiry",
            DURATION,
            "Node certificate lifetime (ns|us|ms|s|m|h)",
            default="2160h0m0s",
        ),
        Flag("detach", SWITCH, "Do not wait for the rotation to finish", short="d"),
        Flag("external-ca", EXTERNAL_CA, "External certificate signing endpoints"),
        Flag("quiet", SWITCH, "Hide progress output", short="q"),
        Flag("rotate", SWITCH, "Rotate the root CA, generating a new one unless specified"),
    ),
    waits=Waits.OTHER,
    scope="cluster",
)
