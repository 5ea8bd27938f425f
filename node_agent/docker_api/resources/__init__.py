"""API handlers, with one module per resource: services, nodes, tasks, networks and so on."""
