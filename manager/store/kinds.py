"""Mapping from store objects to their kinds and tables. Pure."""

from collections.abc import Mapping
from typing import assert_never

from shoal_common.api.objects import (
    Certificate,
    Cluster,
    Config,
    Network,
    Node,
    Object,
    Secret,
    Service,
    Stack,
    Task,
    Volume,
)
from shoal_common.api.stacks.deployments import Deployment, Revision
from shoal_common.api.stacks.variables import Environment
from shoal_common.api.states import Kind
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.volume_copies import VolumeCopy

TABLES: Mapping[Kind, str] = {
    Kind.NODE: "nodes",
    Kind.SERVICE: "services",
    Kind.TASK: "tasks",
    Kind.NETWORK: "networks",
    Kind.SECRET: "secrets",
    Kind.CONFIG: "configs",
    Kind.STACK: "stacks",
    Kind.VOLUME: "volumes",
    Kind.CERTIFICATE: "certificates",
    Kind.REVISION: "revisions",
    Kind.DEPLOYMENT: "deployments",
    Kind.ENVIRONMENT: "environments",
    Kind.CLAIM: "claims",
    Kind.COPY: "copies",
}
"""The `Snapshot` and `Changes` field name for each kind.

The cluster object is a singleton and has no table.
"""


def kind_of(item: Object) -> Kind:  # noqa: C901, PLR0912 - one case for each kind
    match item:
        case Task():
            return Kind.TASK
        case Service():
            return Kind.SERVICE
        case Node():
            return Kind.NODE
        case Network():
            return Kind.NETWORK
        case Secret():
            return Kind.SECRET
        case Config():
            return Kind.CONFIG
        case Stack():
            return Kind.STACK
        case Volume():
            return Kind.VOLUME
        case Certificate():
            return Kind.CERTIFICATE
        case Revision():
            return Kind.REVISION
        case Deployment():
            return Kind.DEPLOYMENT
        case Environment():
            return Kind.ENVIRONMENT
        case Claim():
            return Kind.CLAIM
        case VolumeCopy():
            return Kind.COPY
        case Cluster():
            return Kind.CLUSTER
        case _:
            assert_never(item)
