"""Attachment of standalone containers to swarm networks.

An attachment follows its container: it has the container's names, and exists while the container runs or the
engine may restart it. `plan` has the rules, `records` what the engine can't store, and `controller` the loop.
"""
