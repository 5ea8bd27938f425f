"""Parsers for the GPU, device, block I/O, restart and attach flags of `run`."""

from typing import Any

from shoal.client.flags import values
from shoal.client.flags.parser import FlagType
from shoal_common.text.restart_policies import split_restart_policy
from stack_specs.options.option_values import parse_host_device

ApiObject = dict[str, Any]
STREAMS = ("stdin", "stdout", "stderr")


def parse_gpus(text: str) -> ApiObject:
    """Parse `all`, a count, or the fields device=ID, count=, driver=, capabilities= and options=.

    Defaults to one GPU. The `gpu` capability is always added, because the engine selects the driver by it.
    Lists must be quoted: "device=0,1".
    """
    request: ApiObject = {}
    capabilities = ["gpu"]
    for field in values.split_fields(text):
        key, equals, value = field.partition("=")
        # A bare value is a count or `all`.
        match key if equals else "count":
            case "count":
                # The API encodes "all" as -1.
                if (count := value or field) == "all":
                    request["Count"] = -1
                else:
                    request["Count"] = values.parse_int(count)
            case "device":
                request["DeviceIDs"] = value.split(",")
            case "driver":
                request["Driver"] = value
            case "capabilities":
                capabilities = [*value.split(","), "gpu"]
            case "options":
                request["Options"] = values.parse_key_values(value.split(","))
            case _:
                raise ValueError(f"unexpected key '{key}' in '{field}'")
    if "Count" not in request and "DeviceIDs" not in request:
        request["Count"] = 1
    return {**request, "Capabilities": [list(dict.fromkeys(capabilities))]}


def _split_device_value(text: str, example: str) -> tuple[str, str]:
    """Split DEVICE:VALUE. `example` appears in the error message."""
    path, colon, value = text.partition(":")
    if not colon or not value:
        raise ValueError(f"bad format: {text}: expected DEVICE:{example}")
    if not path.startswith("/dev/"):
        raise ValueError(f"bad format for device path: {text}: must start with /dev/")
    return path, value


def parse_device_bps(text: str) -> ApiObject:
    path, rate = _split_device_value(text, "BYTES, such as /dev/sda:1mb")
    return {"Path": path, "Rate": values.parse_size(rate)}


def parse_device_iops(text: str) -> ApiObject:
    path, rate = _split_device_value(text, "NUMBER, such as /dev/sda:1000")
    return {"Path": path, "Rate": values.parse_uint(rate)}


def parse_device_weight(text: str) -> ApiObject:
    path, number = _split_device_value(text, "WEIGHT, such as /dev/sda:200")
    return {"Path": path, "Weight": values.parse_uint(number)}


def parse_restart_policy(text: str) -> ApiObject:
    """Parse no, always, unless-stopped or on-failure[:MAX_RETRIES]."""
    try:
        name, max_retries = split_restart_policy(text)
    except ValueError as error:
        raise ValueError(f"invalid restart policy format: {error}") from None
    return {"Name": name, "MaximumRetryCount": max_retries}


def parse_stream_name(text: str) -> str:
    if text.lower() not in STREAMS:
        raise ValueError("valid streams are STDIN, STDOUT and STDERR")
    return text.lower()


DEVICE = FlagType("list", parse_host_device, repeatable=True)
GPUS = FlagType("gpu-request", parse_gpus, repeatable=True)
BYTE_RATE = FlagType("list", parse_device_bps, repeatable=True)
OPERATION_RATE = FlagType("list", parse_device_iops, repeatable=True)
WEIGHT = FlagType("list", parse_device_weight, repeatable=True)
RESTART = FlagType("string", parse_restart_policy)
STREAM = FlagType("list", parse_stream_name, repeatable=True)
