"""Linux kernel interfaces for links, addresses, routes and namespaces, without external commands."""
