"""Tests on stock Debian virtual machines."""
