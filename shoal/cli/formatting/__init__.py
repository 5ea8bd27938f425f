"""Tables, JSON and Go templates for command output."""
