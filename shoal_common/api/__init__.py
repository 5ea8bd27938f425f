"""Shared API types: IDs, states, specs, objects, endpoints, changes, errors, codecs and RPC contracts. No
I/O.
"""
