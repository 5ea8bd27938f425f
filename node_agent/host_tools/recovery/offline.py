"""`shoald force-new-cluster`, `restore` and `rejoin`: offline changes to a node's state directory.

The commands hold the directory lock, so no daemon can start meanwhile. Changes take effect on the daemon's
next start.
"""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

import click
from msgspec.structs import replace

from node_agent.config import Config
from node_agent.host.addresses import is_local_address, split_port
from node_agent.host_tools.errors import exit_on_error, fail
from node_agent.host_tools.recovery.advice_model import is_wrong_cluster
from node_agent.host_tools.recovery.restore import (
    RestoreTarget,
    has_ca_changed,
    read_saved_identity,
    restore_cluster,
)
from node_agent.membership.node_addresses import resolve_node_addresses
from node_agent.membership.recover import PreflightCheck, force_recovery, parse_address_overrides
from node_agent.membership.recovery_preflight import check_no_active_managers, fetch_manager_reports
from node_agent.membership.rejoin_hints import format_untrusted_ca_hint
from node_agent.membership.renew import renew_with_token
from node_agent.state.directory import NodeMetadata, StateDirectory
from shoal_common.aio.clock import SystemClock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import ManagerReport
from shoal_common.api.errors import Conflict, FailedPrecondition, NodeRemoved, ShoalError
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.operations.membership import InitRequest
from shoal_common.rpc.client import unreachable_reason
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.tokens import JoinToken, parse_join_token
from worker.tasks.journal import Journal

ADVERTISE_ADDR_OPTION = click.option(
    "--advertise-addr",
    default="",
    metavar="ADDRESS|INTERFACE[:PORT]",
    help="Address to advertise to other nodes.",
)
LISTEN_ADDR_OPTION = click.option(
    "--listen-addr", default="", metavar="ADDRESS[:PORT]", help="Listen address (default: 0.0.0.0:2377)."
)
DATA_PATH_ADDR_OPTION = click.option(
    "--data-path-addr",
    default="",
    metavar="ADDRESS|INTERFACE",
    help="Address or interface for container traffic.",
)


OVERRULE_OPTION = click.option(
    "--overrule",
    is_flag=True,
    help="Proceed even if other managers respond. Changes that only they have are lost.",
)

NEW_CA_OPTION = click.option(
    "--new-ca",
    is_flag=True,
    help="Replace the external CA with a new built-in CA. Other nodes must rejoin with a join token.",
)


def _make_peer_check(skip_check: bool, command: str) -> PreflightCheck:
    def ask(local_report: ManagerReport, others: Mapping[str, str], identity: Identity) -> None:
        if not skip_check:
            asyncio.run(
                check_no_active_managers(
                    local_report, others, identity, overrule_command=f"shoald {command} --overrule"
                )
            )

    return ask


@contextmanager
def lock_state_directory(config: Config) -> Iterator[StateDirectory]:
    """Lock and open the state directory. On error, print one line and exit with status 1."""
    with exit_on_error(), closing(StateDirectory(config.data)) as state:
        yield state


def _prompt_unlock_key() -> str:
    return str(click.prompt("Please enter unlock key", hide_input=True, err=True))


# -- recovery from the local log -----------------------------------------------------------------------------
@click.command("force-new-cluster")
@ADVERTISE_ADDR_OPTION
@LISTEN_ADDR_OPTION
@DATA_PATH_ADDR_OPTION
@NEW_CA_OPTION
@OVERRULE_OPTION
@click.pass_obj
def force_new_cluster(
    config: Config,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    *,
    new_ca: bool,
    overrule: bool,
) -> None:
    """Force a new single-manager cluster from this node's state.

    Use this command when more than half of the managers are permanently lost. It queries the other managers
    first, and fails if they have a leader or newer data. A locked manager prompts for its unlock key.

    Stop the daemon first. To recover while the daemon is running, use
    `shoal swarm init --force-new-cluster` instead.
    """
    with lock_state_directory(config) as state:
        if state.keys.is_locked:
            state.keys.unlock(_prompt_unlock_key())
        metadata = state.load_metadata()
        if metadata is None:
            fail("this node is not part of a swarm")
        request = InitRequest(
            listen_addr=listen_addr, advertise_addr=advertise_addr, data_path_addr=data_path_addr
        )
        check_peers = _make_peer_check(overrule, "force-new-cluster")
        node, _ = force_recovery(
            state,
            parse_address_overrides(request, metadata),
            now=time.time_ns(),
            new_ca=new_ca,
            overrules=overrule,
            preflight=check_peers,
        )
    click.echo(f"Node {node.node_id} is now the only manager of swarm {node.cluster_id}. Start the daemon.")
    if new_ca:
        print_rejoin_instructions(node)
        return
    click.echo(
        "The other managers are marked as down. Start them to rejoin them as workers, or remove "
        "permanently lost ones with `shoal node rm`."
    )


def print_rejoin_instructions(node: NodeMetadata) -> None:
    """Print how to rejoin the other nodes, which do not trust the new CA."""
    click.echo(
        "The other nodes trust a different CA. To rejoin a node and keep its containers, stop its daemon, "
        "run this command on it, and restart the daemon:"
    )
    click.echo(f"    shoald rejoin --token TOKEN {node.advertise_addr.removesuffix(':2377')}")
    click.echo("TOKEN is the output of `shoal swarm join-token -q worker` on this host.")


# -- recovery from a snapshot --------------------------------------------------------------------------------
@click.command("restore")
@click.argument("file", type=click.Path(path_type=Path))
@ADVERTISE_ADDR_OPTION
@LISTEN_ADDR_OPTION
@DATA_PATH_ADDR_OPTION
@click.option(
    "--node",
    default="",
    metavar="ID|NAME",
    help="Node in the snapshot whose identity and containers this host resumes (default: a new node).",
)
@click.option(
    "--identity",
    "identities",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Private key file for an encrypted snapshot.",
)
@click.option(
    "--certificate",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help=(
        "Previous 'swarm' directory of a manager whose identity and certificate to reuse (for swarms with "
        "an external CA)."
    ),
)
@NEW_CA_OPTION
@OVERRULE_OPTION
@click.pass_obj
def restore_snapshot(
    config: Config,
    /,
    file: Path,
    *,
    advertise_addr: str,
    listen_addr: str,
    data_path_addr: str,
    node: str,
    identities: tuple[Path, ...],
    certificate: Path | None,
    new_ca: bool,
    overrule: bool,
) -> None:
    """Restore a snapshot as a single-manager cluster.

    This host must not be part of a swarm. Stop the daemon first, and move any 'swarm' directory out of the
    state directory. Leave 'engine' and 'worker' in place: they belong to the containers, which keep running.

    The cluster ID, CA and join tokens are preserved. Nodes that list this host's address as a manager
    reconnect automatically. The command fails if the cluster's managers are reachable and have a leader.
    """
    with lock_state_directory(config) as state:
        listen, advertise, data_path = resolve_node_addresses(
            listen_addr, advertise_addr or config.swarm_default_advertise_addr, data_path_addr
        )
        target = RestoreTarget(listen=listen, advertise=advertise, data_path=data_path, node=node)
        check_peers = _make_peer_check(overrule, "restore ...")
        manager_identity = None
        if certificate is not None:
            manager_identity = read_saved_identity(certificate, _prompt_unlock_key)
        metadata = restore_cluster(
            state,
            file,
            target,
            now=time.time_ns(),
            identities=identities,
            manager_identity=manager_identity,
            new_ca=new_ca,
            overrules=overrule,
            report=click.echo,
            check_peers=check_peers,
        )
        has_other_ca = new_ca or has_ca_changed(state)
    click.echo(
        f"Node {metadata.node_id} at {metadata.advertise_addr} is now the only manager. Start the daemon."
    )
    if has_other_ca:
        print_rejoin_instructions(metadata)


# -- rejoining after an address or CA change -----------------------------------------------------------------
@click.command("rejoin")
@click.argument("addresses", nargs=-1, metavar="[HOST[:PORT]...]")
@click.option(
    "--token",
    default="",
    metavar="SWMTKN-...",
    help="Join token, required if the cluster uses a CA that this node does not trust.",
)
@ADVERTISE_ADDR_OPTION
@DATA_PATH_ADDR_OPTION
@click.pass_obj
def rejoin(
    config: Config, addresses: tuple[str, ...], token: str, advertise_addr: str, data_path_addr: str
) -> None:
    """Update this node's address or its managers' addresses.

    Stop the daemon first. If this node's address has changed, set the new one with --advertise-addr. If the
    managers' addresses have changed, for example after a recovery on another host or a network renumbering,
    pass them as arguments. On a manager, list only the other managers. No other settings are changed.

    With --token, the node immediately gets a new certificate, and keeps its ID and containers. A recovered
    cluster also readmits nodes that it has no record of.
    """
    if token and not addresses:
        fail("--token requires a manager address. Run `shoald rejoin --token SWMTKN-... MANAGER`")
    if not (addresses or advertise_addr or data_path_addr):
        fail(
            "no address specified. Pass a manager address, or set this node's new address with "
            "--advertise-addr"
        )
    with lock_state_directory(config) as state:
        node = state.load_metadata()
        if node is None:
            fail("this node is not part of a swarm. To join one, start the daemon and run `shoal swarm join`")
        new_addresses = parse_address_overrides(
            InitRequest(advertise_addr=advertise_addr, data_path_addr=data_path_addr), node
        )
        managers = tuple(
            ManagerAddr(node_id="", addr=join_host_port(*split_port(address))) for address in addresses
        )
        updated = replace(new_addresses.apply_to(node), managers=managers or node.managers)
        if updated.tunnel is not None:
            # These are underlay addresses, which the node contacts to join the WireGuard mesh.
            entrances = (*(manager.addr for manager in managers), *updated.tunnel.join_addresses)
            tunnel = replace(updated.tunnel, join_addresses=tuple(dict.fromkeys(entrances)))
            updated = replace(updated, managers=node.managers, tunnel=tunnel)
        if token:
            # Request the certificate first, so that a rejection leaves the state unchanged.
            state.save_identity(_request_certificate(state, managers, parse_join_token(token)))
            # The swarm may have been restored from a snapshot that predates some local tasks.
            _record_recovery(state, node)
        state.save_metadata(updated)
        # With a token, the managers have already responded. With locked keys, the node cannot authenticate.
        responses = {} if token or state.keys.is_locked else _query_managers(state, managers)
    manager_list = ", ".join(manager.addr for manager in updated.managers if manager.node_id != node.node_id)
    click.echo(
        f"On its next start, node {node.node_id} will advertise {updated.advertise_addr}"
        + (f" and connect to managers at {manager_list}." if manager_list else ".")
    )
    # Only warn. The addresses are saved regardless, because the managers may start later.
    for address, response in responses.items():
        if is_wrong_cluster(response):
            click.echo(f"Warning: {response}. Specify a manager of this node's cluster.")
        elif unreachable_reason(response) == "untrusted_certificate":
            click.echo(f"Warning: {format_untrusted_ca_hint(address)}.")
    # Only warn, because the address may belong to a NAT gateway or to a link that is not up yet.
    if advertise_addr and not is_local_address(host := split_port(updated.advertise_addr)[0]):
        click.echo(
            f"Warning: {host} is not assigned to any interface on this host. Check that the address is "
            "correct."
        )


def _record_recovery(state: StateDirectory, node: NodeMetadata) -> None:
    """Record a recovery in the worker journal, so that containers of tasks unknown to the swarm are kept."""
    journal = Journal(
        state.root / "worker", node_id=node.node_id, cluster_id=node.cluster_id, clock=SystemClock()
    )
    journal.set_assignment_version(version=journal.version, recovery=0)
    journal.close()


def _query_managers(
    state: StateDirectory, managers: Sequence[ManagerAddr]
) -> Mapping[str, ManagerReport | ShoalError]:
    """Query the managers at the given addresses. An unreachable one may simply not have started yet."""
    loaded = state.load()
    if loaded is None or not managers:
        return {}
    return asyncio.run(fetch_manager_reports({manager.addr: manager.addr for manager in managers}, loaded[1]))


def _request_certificate(
    state: StateDirectory, managers: Sequence[ManagerAddr], token: JoinToken
) -> Identity:
    """Use a join token to obtain a certificate from a CA that this node does not trust yet.

    Raises ShoalError on failure.
    """
    if state.keys.is_locked:
        state.keys.unlock(_prompt_unlock_key())
    loaded = state.load()
    assert loaded is not None
    node, identity = loaded
    try:
        return asyncio.run(renew_with_token(identity, managers, token))
    except NodeRemoved as error:
        raise FailedPrecondition(
            f"cannot rejoin: node {node.node_id} was removed from the swarm and its tasks were replaced. To "
            "join as a new node, start the daemon, run `shoal swarm leave --force`, then run `shoal "
            "swarm join`. Leaving deletes the task containers on this host, so back up any data you need "
            "first",
            code="node_removed",
            node=node.node_id,
        ) from error
    except Conflict as conflict:
        raise Conflict(
            f"cannot rejoin: node {node.node_id} is still marked as up, so it either needs no new "
            "certificate or has only just disconnected. Run `shoal node ls` on a manager, and retry once "
            "the node is down",
            code="node_not_down",
            node=node.node_id,
        ) from conflict
