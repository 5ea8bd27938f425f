"""The keys of `Extensions.publish_on`, which has the host address of each published port."""

DYNAMIC_PREFIX = "0:"


def format_address_key(protocol: str | None, published: int | None, target: int) -> str:
    """Return a key such as `8080/tcp`, or `0:80/tcp` if the cluster chooses where to publish port 80."""
    return f"{published or f'{DYNAMIC_PREFIX}{target}'}/{protocol or 'tcp'}"
