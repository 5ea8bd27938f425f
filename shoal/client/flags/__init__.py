"""Command-line parsing, flag definitions and flag value parsers.

`parser` parses a command line against a command's flag table. `values` and `key_values` parse simple values.
Each other module covers one subject, such as mounts or ports, or the flags of one large command.
"""
