"""Stores the records of a node's standalone containers in the data directory."""

import logging
from pathlib import Path

import msgspec

from node_agent.state.durable import write_file
from worker.data_plane.plan.attachment_records import ContainerRecord, Records

log = logging.getLogger(__name__)


def read_records(path: Path) -> Records:
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, ContainerRecord])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        log.warning(
            "cannot read %s: %s. Connect stopped containers to their overlay networks again", path, error
        )
        return {}


def write_records(path: Path, records: Records) -> None:
    write_file(path, msgspec.json.encode(records))
