"""Code shared by all other packages.

This package imports none of them, so the CLI never loads daemon code.
"""
