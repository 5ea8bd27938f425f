"""Contract introspection: the gRPC name, message types and allowed roles of each method. No I/O."""

import inspect
import typing
from collections.abc import AsyncIterator, Callable

from msgspec import Struct

from shoal_common.api.contracts import WIRE_NAMES
from shoal_common.api.states import Role


class Method(Struct, frozen=True, kw_only=True):
    """Descriptor of one RPC method."""

    contract: str
    """Wire name of the contract."""
    name: str
    request: object
    """Type of a single request message."""
    response: object
    request_streams: bool
    response_streams: bool
    roles: frozenset[Role]

    @property
    def service(self) -> str:
        return f"shoal.{self.contract}"

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"


def describe_contract(contract: type) -> tuple[Method, ...]:
    """Describe the contract's methods in definition order.

    Raises TypeError if a method declares no roles, so that the bug surfaces at startup.
    """
    methods = []
    for name, function in vars(contract).items():
        if name.startswith("_") or not inspect.isfunction(function):
            continue
        roles = getattr(function, "allowed_roles", None)
        if not roles:
            raise TypeError(f"{contract.__name__}.{name} does not declare its allowed roles")
        methods.append(describe_method(function, roles))
    return tuple(methods)


def describe_method(function: Callable[..., object], roles: frozenset[Role] | None = None) -> Method:
    """Build a method descriptor from a contract function's type hints."""
    hints = typing.get_type_hints(function)
    request_streams = "requests" in hints
    request = hints["requests" if request_streams else "request"]
    response = hints["return"]
    response_streams = typing.get_origin(response) is AsyncIterator
    # The qualified name of a local class has extra leading components.
    contract, name = function.__qualname__.split(".")[-2:]
    return Method(
        contract=WIRE_NAMES.get(contract, contract),
        name=name,
        request=typing.get_args(request)[0] if request_streams else request,
        response=typing.get_args(response)[0] if response_streams else response,
        request_streams=request_streams,
        response_streams=response_streams,
        roles=roles if roles is not None else getattr(function, "allowed_roles", frozenset()),
    )
