"""The `shoal` CLI: a Docker API client with Docker-compatible commands and flags.

`main` looks up the command, and `framework` parses its flags and calls its handler in `commands`. The handler
receives a `Session`, which provides the API client and the output streams.

Code that the console and GitOps also use is in the `client` and `deploy` packages. The rest is here:

    formatting      tables, JSON and templates
    views           output shared by several commands
    services        convergence and progress
    project         logs, progress and file watching for Compose projects
    containers      container creation, attach and terminals

An import often takes longer than the command itself, so the launcher makes every import lazy. `lazy` marks
those that must also be deferred when the daemon or a test imports the module. Defining a class with fields
loads their types, unless the module has `from __future__ import annotations`. But with that, a `NamedTuple`
compiles each annotation, so the modules that every command loads omit it if they define one.
"""
