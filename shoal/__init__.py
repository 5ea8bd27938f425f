"""The client side of Shoal: the CLI, the console, the API client and deployment planning."""
