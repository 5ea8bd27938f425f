"""`cluster restore` succeeds only when everything has a node."""

import pytest

from shoal.cli.commands.cluster.cluster_restore import check_placed
from shoal.client.errors import ConvergenceError


def test_a_copy_without_a_node_is_no_success():
    volumes = [{"Name": "state@n1", "State": "restored"}, {"Name": "state@n2", "State": "no node"}]
    check_placed({"UnplacedServices": {}, "Volumes": volumes[:1]})
    with pytest.raises(ConvergenceError, match="state@n2"):
        check_placed({"UnplacedServices": {}, "Volumes": volumes})
