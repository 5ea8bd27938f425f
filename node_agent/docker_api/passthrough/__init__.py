"""Proxying of API requests to the local engine or to another node's engine.

`engine_proxy` forwards each request, after `request_rewriter` has applied swarm-specific changes and
`engine_compat` has adapted it to older engines.
"""
