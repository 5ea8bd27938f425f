"""restic's errors are attributed to their real cause, whatever addresses and paths they contain."""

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


@pytest.mark.parametrize(
    ("url", "output", "code"),
    [
        ("/backup", "write /backup/data/dd: no space left on device", "backup_repository_full"),
        ("sftp:h:/backup", 'Save(<data/dd>): sftp: "no space left on device"', "backup_repository_full"),
        ("rest:http://h/", "Save(<data/dd>): write /srv/dd: disk quota exceeded", "backup_repository_full"),
        ("/backup", "write /backup-cache/dd: no space left on device", "insufficient_disk_space"),
        ("/backup", "[Errno 28] No space left on device: '/var/lib/docker/volumes/a'", "disk_full"),
        ("s3:http://h/b", "Fatal: copy_file_range: no space left on device", "disk_full"),
        ("s3:http://h/b", "Save(<data/dd>): timeout\nsync: no space left on device", "disk_full"),
    ],
)
def test_the_repository_is_called_full_only_if_a_write_to_it_failed(url, output, code):
    assert parse_restic_error([output], 1, BackupStore(url=url, environment={})).code == code
