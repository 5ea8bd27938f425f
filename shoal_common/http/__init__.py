"""HTTP/1.1 for all of Shoal's clients and API servers (see docs/adr/0002).

`client.py` is the asyncio client, and `sync_client.py` is the synchronous one.
"""
