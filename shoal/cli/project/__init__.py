"""The terminal side of Compose projects: `shoal up`, `shoal down` and `shoal project`.

These modules prompt, show progress and stream logs. `stack_specs.compose` parses the files, and `deploy`
renders, plans and applies them.
"""
