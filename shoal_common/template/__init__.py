"""Go's text/template for plain Python values. Used by --format and in services, secrets and configs.

Imports are kept to a minimum.
"""
