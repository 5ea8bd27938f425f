"""Conversion of flags to service specs, and progress reporting for service updates."""
