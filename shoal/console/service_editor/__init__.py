"""Conversion between service specs and the fields of the console's service editor."""
