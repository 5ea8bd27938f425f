"""Tests of upgrades, and of state that earlier versions wrote."""
