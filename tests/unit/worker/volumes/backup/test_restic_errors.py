"""Numbers in a repository's address are not mistaken for HTTP status codes."""

import pytest

from shoal_common.api.storage.volume_backups import BackupStore
from worker.volumes.backup.restic_errors import parse_restic_error


@pytest.mark.parametrize("port", [404, 10401, 10403, 10404, 40400])
def test_an_unreachable_server_is_reported_whatever_its_port(port):
    address = f"127.0.0.1:{port}"
    output = (
        f'Fatal: unable to open config file: Stat: Get "http://{address}/volumes/?location=": '
        f"dial tcp {address}: connect: connection refused"
    )
    error = parse_restic_error([output], 1, BackupStore(url=f"s3:http://{address}/volumes", environment={}))
    assert error.code == "repository_unreachable"


def test_status_404_means_that_the_repository_does_not_exist():
    output = "Fatal: unable to open config file: unexpected HTTP response (404): 404 Not Found"
    error = parse_restic_error([output], 1, BackupStore(url="rest:http://127.0.0.1:8000/", environment={}))
    assert error.code == "repository_not_found"
