"""Conversion of stack files and command-line options to API requests.

The package performs no I/O. File readers are passed in as functions. A stack file passes through these
modules:

  document            parses YAML, recording the line of each value
  interpolate         substitutes variables
  schema              validates against Docker's stack file schema
  services, objects   build the model
  merge               merges multiple files into one stack
  convert             builds the API requests

`export` does the reverse for running services. Each stage raises `FieldError` with a key path, which is
converted to a `StackError` with the file, line and remediation.
"""
