"""Loads the dnspython modules that certificate validation uses in a thread.

They take 4 MiB and a tenth of the daemon's import time, and only a leader that orders a certificate needs
them. Await `load_dnspython` before using a lazy import of `dns`.
"""

from shoal_common.aio.lazy_import import load_modules


async def load_dnspython() -> None:
    # These two import the others.
    await load_modules("dns.asyncresolver", "dns.update")
