"""When a service's tasks are outdated, may start or must leave, and which of its versions works."""
