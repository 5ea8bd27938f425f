"""A node whose swarm has another CA now gets a certificate of that one with a join token, and stays the node
that it was.

The command, the port for joining and the CA are the real ones; only the swarm's state is made up.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from click.testing import Result
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, create_root_ca, cross_sign, issue_node_certificate
from manager.ca.rotation import with_new_root
from manager.ca.service import CertificateService
from manager.diagnostics.checks.cluster.nodes import check_nodes
from manager.queries.availability.unconfirmed_tasks import AWAITING_RECONNECT_MESSAGE
from manager.store.apply import apply_change_set
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from node_agent.host.node_description import build_tls_info
from node_agent.state.directory import NodeMetadata, StateDirectory
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.access.root_ca import JoinTokens, RootCA
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.objects import Node, NodeStatus
from shoal_common.api.reports import NodeDescription
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState, Role
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET
from shoal_common.rpc.bootstrap_client import probe_certificate_trust
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key, parse_certificate
from shoal_common.rpc.tokens import JoinToken, ca_digest
from testkit.assertions import GoldenTable
from testkit.snapshots import new_cluster, snapshot_with
from testkit.waits import WAIT_TIMEOUT
from tests.unit.node_agent.host_tools.recovery.test_offline import shoald

GOLDEN = GoldenTable("recovery")

CLUSTER, MANAGER, NODE = (id_from_bytes(bytes([number]) * 16) for number in range(1, 4))
NOW = time.time()


def a_root(serial: int = 1) -> CAKeyPair:
    return create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW, serial=serial)


def identity(
    root: CAKeyPair, node_id: str, role: Role = Role.WORKER, *, chain: str = "", cluster_id: str = CLUSTER
) -> Identity:
    key = generate_private_key()
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id=node_id,
        role=role,
        cluster_id=cluster_id,
        now=NOW,
        lifetime=3600,
        serial=2,
    )
    return Identity(key=key, certificate=certificate + chain, roots=root.certificate)


def swarm(root: CAKeyPair, *nodes: Node) -> Snapshot:
    digest = ca_digest(root.certificate)
    tokens = JoinTokens(worker=str(JoinToken(digest, "w" * 25)), manager=str(JoinToken(digest, "m" * 25)))
    cluster = new_cluster(
        id=CLUSTER, root_ca=RootCA(cert=root.certificate, key=root.key.encode()), join_tokens=tokens
    )
    return snapshot_with(cluster, *nodes)


def worker(has: Identity | None = None) -> Node:
    """As a recovered swarm has it: waited for."""
    status = NodeStatus(
        state=NodeState.READY, message=AWAITING_RECONNECT_MESSAGE, restart_window=600 * SECOND
    )
    description = NodeDescription(tls_info=build_tls_info(has)) if has else NodeDescription()
    return Node(id=NODE, status=status, certified_role=Role.WORKER, description=description)


class Unchanging(Proposer):
    async def propose(self, changes: object) -> int:
        raise AssertionError(changes)


@asynccontextmanager
async def manager(snapshot: Snapshot) -> AsyncIterator[str]:
    """Where its node would have its RPCs."""
    assert snapshot.cluster is not None
    root = CAKeyPair(certificate=snapshot.cluster.root_ca.cert, key=snapshot.cluster.root_ca.key.decode())
    own = identity(root, MANAGER, Role.MANAGER)
    service = CertificateService(
        snapshot=lambda: snapshot, proposer=Unchanging(), clock=SystemClock(), generate_serial=lambda: 7
    )
    server = BootstrapServer(
        identity=lambda: own, join=_nobody, renew=service.renew_expired, clock=SystemClock()
    )
    port = await server.start("127.0.0.1", 0)
    async with background(server.run):
        yield f"127.0.0.1:{port - BOOTSTRAP_PORT_OFFSET}"
    await server.stop()


async def _nobody(_: object) -> None:
    raise AssertionError("nobody joins")


async def rejoin(
    folder: Path, own: Identity, snapshot: Snapshot, token: Callable[[JoinTokens], str]
) -> tuple[Result, Identity]:
    """What the command says, and who the node is after it."""
    state = StateDirectory(folder)
    state.save_identity(own)
    state.save_metadata(
        NodeMetadata(
            node_id=NODE,
            cluster_id=CLUSTER,
            listen_addr="0.0.0.0:2377",
            advertise_addr="127.0.0.1:2377",
            data_path_addr="",
        )
    )
    state.close()
    assert snapshot.cluster is not None
    async with manager(snapshot) as address:
        said = await asyncio.to_thread(
            shoald, folder, "rejoin", "--token", token(snapshot.cluster.join_tokens), address
        )
    state = StateDirectory(folder)
    loaded = state.load()
    state.close()
    assert loaded is not None
    return said, loaded[1]


def for_workers(tokens: JoinTokens) -> str:
    return tokens.worker


def for_managers(tokens: JoinTokens) -> str:
    return tokens.manager


async def test_a_swarm_with_a_new_ca_takes_its_nodes_back(tmp_path: Path) -> None:
    former = a_root()
    own = identity(former, NODE)
    before = swarm(former, worker(own))
    assert before.cluster is not None
    snapshot, refusal = apply_change_set(
        before, 2, ChangeSet(at=2, changes=(Put(object=with_new_root(before.cluster, a_root(9)), base=1),))
    )
    assert refusal is None
    [waiting] = check_nodes(snapshot)
    assert waiting.remediation is not None
    assert waiting.remediation.command == "shoald rejoin --token TOKEN MANAGER"
    said, then = await rejoin(tmp_path, own, snapshot, for_workers)
    assert said.exit_code == 0, said.output
    assert snapshot.cluster is not None
    assert (parse_certificate(then.certificate).node_id, then.roots) == (NODE, snapshot.cluster.root_ca.cert)


async def test_a_swarm_restored_from_before_a_rotation_takes_its_nodes_back(tmp_path: Path) -> None:
    """The certificate that a node got in the rotation comes with the old root's signature for the new one."""
    old, new = a_root(), a_root(9)
    own = identity(new, NODE, chain=cross_sign(old, new.certificate, now=NOW, serial=3))
    said, then = await rejoin(tmp_path, own, swarm(old, worker(identity(old, NODE))), for_workers)
    assert (said.exit_code, then.roots) == (0, old.certificate), said.output


async def test_a_certificate_of_an_unknown_ca_takes_the_token_of_managers(tmp_path: Path) -> None:
    own, snapshot = identity(a_root(9), NODE), swarm(a_root(), worker())
    said, then = await rejoin(tmp_path, own, snapshot, for_workers)
    assert (
        said.exit_code,
        "`shoal swarm join-token -q manager`" in said.output,
    ) == (1, True)
    assert then == own, "nothing changed"
    said, then = await rejoin(tmp_path, own, snapshot, for_managers)
    assert (said.exit_code, parse_certificate(then.certificate).role) == (0, Role.WORKER), said.output


async def test_what_does_not_help_is_said(tmp_path: Path) -> None:
    root = a_root()
    said, _ = await rejoin(tmp_path, identity(root, NODE), swarm(root), for_workers)
    assert (said.exit_code, "shoal swarm leave --force" in said.output) == (1, True), "it was removed"
    said, _ = await rejoin(tmp_path, identity(a_root(9), NODE), swarm(root), for_workers)
    assert "shoal swarm leave --force" in said.output, "it was removed, and the CA rotated since"
    present = replace(worker(), status=NodeStatus(state=NodeState.READY))
    said, _ = await rejoin(tmp_path, identity(root, NODE), swarm(root, present), for_workers)
    assert (said.exit_code, "`shoal node ls`" in said.output) == (1, True)
    GOLDEN.check(
        "rejoin: token without an address", shoald(tmp_path, "rejoin", "--token", "SWMTKN-1-x").output
    )


async def test_a_node_cannot_sign_for_another(tmp_path: Path) -> None:
    root, key = a_root(), generate_private_key()
    rogue = issue_node_certificate(
        root,
        create_csr(key),
        node_id=MANAGER,
        role=Role.WORKER,
        cluster_id=CLUSTER,
        now=NOW,
        lifetime=3600,
        serial=2,
    )
    own = identity(CAKeyPair(certificate=rogue, key=key), NODE, chain=rogue)
    said, _ = await rejoin(tmp_path, own, swarm(root, worker()), for_workers)
    assert said.exit_code == 1
    GOLDEN.check("rejoin: foreign certificate", said.output)


async def test_who_names_such_a_manager_without_a_token_is_told(tmp_path: Path) -> None:
    state = StateDirectory(tmp_path)
    state.save_identity(identity(a_root(9), NODE))
    state.save_metadata(
        NodeMetadata(
            node_id=NODE,
            cluster_id=CLUSTER,
            listen_addr="0.0.0.0:2377",
            advertise_addr="127.0.0.1:2377",
            data_path_addr="",
        )
    )
    state.close()
    async with manager(swarm(a_root())) as address:
        host, _, port = address.rpartition(":")
        listening = (
            f"{host}:{int(port) + BOOTSTRAP_PORT_OFFSET}"  # any port with the swarm's certificate will do
        )
        said = await asyncio.to_thread(shoald, tmp_path, "rejoin", listening)
    assert re.search(f"CA.*--token TOKEN {listening}", said.output), said.output


async def test_a_node_finds_out_whether_its_ca_is_known(closed: str) -> None:
    """A manager that does not know it only cuts the connection."""
    root = a_root()
    async with manager(swarm(root)) as address:
        assert (
            await probe_certificate_trust(address, identity(root, NODE).certificate, timeout=WAIT_TIMEOUT)
            is True
        )
        assert (
            await probe_certificate_trust(
                address, identity(a_root(9), NODE).certificate, timeout=WAIT_TIMEOUT
            )
            is False
        )
        assert (
            await probe_certificate_trust(
                address, identity(a_root(9), NODE, cluster_id=NODE).certificate, timeout=WAIT_TIMEOUT
            )
            is None
        ), "it is of another swarm"
    port = int(closed.rpartition(":")[2])
    assert (
        await probe_certificate_trust(
            f"127.0.0.1:{port - BOOTSTRAP_PORT_OFFSET}",
            identity(root, NODE).certificate,
            timeout=WAIT_TIMEOUT,
        )
        is None
    )
