"""Delivers the files that a Compose project bind-mounts. See docs/adr/0011-project-files.md.

`sources` and `state` gather the facts, `layout` decides, `resolve` rewrites the project, and `sync` uploads.
"""
