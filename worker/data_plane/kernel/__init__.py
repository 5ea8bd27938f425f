"""Kernel network programming: devices, routes, nftables and namespaces.

`plan` computes the desired state, and these modules only reconcile the kernel with it. All calls block, so
they run on one dedicated worker thread, which also serializes them.
"""
