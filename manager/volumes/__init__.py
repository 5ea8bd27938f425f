"""Sticky volumes: state tracking (`shoal_common.api.objects.Volume`), moves between nodes, and backups.

See docs/design/storage.md#records-and-primary-copies.
"""
