"""Compose project loader that matches the output of `docker compose config`.

The package does no I/O of its own: file access, the environment and the working directory are passed in to
`read_project`, along with a `ProjectOptions` for the command line.

`project_loader` runs the loading stages and `model` defines the keys. Stack files look similar, but have
fewer keys and different rules for interpolation, merging and env files. They are loaded by `stack_specs`,
whose YAML, error and unit modules this package reuses.
"""
