"""Team RBAC: visibility, admission control and quotas.

The data model is in `shoal_common.api.access.teams`.
"""
