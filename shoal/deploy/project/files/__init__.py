"""Delivers the files that a Compose project bind-mounts. See docs/adr/0011-project-files.md.

`sources` and `state` gather the facts, and `layout` decides where files go. `trees` reads them, `resolve`
rewrites the project, `sync` compares and uploads, and `notes` describes that in the plan.
"""
