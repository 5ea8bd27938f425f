"""CLI commands, with one module per command group or large command.

Each module defines the `Command` objects (flags, handler and help text) that the table in `shoal.cli.main`
references. Shared code is elsewhere in `cli`.
"""
