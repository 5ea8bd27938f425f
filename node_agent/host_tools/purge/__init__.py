"""`shoald purge`: removes all Shoal resources from this host.

Non-swarm data on a Shoal-managed engine is preserved.
"""
