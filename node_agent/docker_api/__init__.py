"""Docker Engine API server, for both Docker and Shoal clients.

`http/` parses and routes requests. `resources/` handles swarm requests, with one module per resource type.
`passthrough/` proxies all other requests to the local engine, or to the node that runs the container. For
containerd, which lacks this API, `node_agent.containerd_api` implements it.
"""
