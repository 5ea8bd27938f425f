"""The `shoal` CLI: a Docker API client with Docker-compatible commands and flags.

`main` looks up the command, and `framework` parses its flags and calls its handler in `commands`. The handler
receives a `Session`, which provides the API client and the output streams.

Code that the console and GitOps also use is in the `client` and `deploy` packages. The rest is here:

    formatting      tables, JSON and templates
    views           output shared by several commands
    services        convergence and progress
    project         logs, progress and file watching for Compose projects
    containers      container creation, attach and terminals

Top-level imports are limited to what every command needs. Everything else is imported lazily, because an
import often takes longer than the command itself. For the same reason, those modules do not use
`from __future__ import annotations` if they define a `NamedTuple`, which would compile each annotation.
"""
