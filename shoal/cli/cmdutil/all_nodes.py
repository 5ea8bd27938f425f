"""The `--all-nodes` flag and column of listings such as `ps` and `images`. See `shoal.client.all_nodes`."""

from shoal.cli.formatting.columns import Column
from shoal.client.flags.parser import SWITCH, Flag

ALL_NODES = Flag("all-nodes", SWITCH, "Include all nodes in the cluster")
NODE_COLUMN = Column("Node", "NODE", lambda item, _: item["Node"])
"""Node name column, prepended to a listing's columns."""
