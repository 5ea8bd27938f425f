"""Finds and records the public address of a node behind 1:1 NAT, which only the client can know."""

from shoal.client.connection.client import Client
from shoal.client.errors import ApiError
from shoal.client.provision.plan import HostFacts, find_nat_address
from shoal.client.provision.remote_host import RemoteHost
from shoal_common.api.external_addresses import PUBLIC_ADDRESS_LABEL


def find_public_address(host: RemoteHost, facts: HostFacts) -> str:
    """Return the address, or an empty string. A router that changes the SSH port forwards only some ports."""
    address = find_nat_address(facts, host.resolve_address())
    return address if address and not host.is_port_translated() else ""


def record_public_address(client: Client, node_id: str, address: str) -> None:
    """Label the node, unless it has the label already, perhaps with a value that the user chose."""
    while True:
        node = client.get(f"/nodes/{node_id}")
        labels = node["Spec"].get("Labels") or {}
        if PUBLIC_ADDRESS_LABEL in labels:
            return
        spec = {**node["Spec"], "Labels": {**labels, PUBLIC_ADDRESS_LABEL: address}}
        try:
            client.post(f"/nodes/{node_id}/update", spec, {"version": node["Version"]["Index"]})
        except ApiError as error:
            if not error.has_code("out_of_sequence"):  # a restore labels its nodes too
                raise
        else:
            return
