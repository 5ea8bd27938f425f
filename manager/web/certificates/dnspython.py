"""The dnspython modules that certificate validation uses, loaded on demand.

They take 4 MiB and a tenth of the daemon's import time, and only a leader that orders a certificate needs
them. Await `load_dnspython` before accessing an attribute of `dns`.
"""

from typing import TYPE_CHECKING

import dns

from shoal_common.aio.lazy_import import load_modules

if TYPE_CHECKING:
    import dns.asyncquery
    import dns.asyncresolver
    import dns.exception
    import dns.flags
    import dns.message
    import dns.name
    import dns.rcode
    import dns.rdatatype
    import dns.resolver
    import dns.rrset
    import dns.tsig
    import dns.update  # noqa: TC004 - see `load_dnspython`

__all__ = ["dns", "load_dnspython"]


async def load_dnspython() -> None:
    # These two import the others.
    await load_modules("dns.asyncresolver", "dns.update")
