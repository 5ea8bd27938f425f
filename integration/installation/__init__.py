"""Tests of packages, installation and provisioning."""
