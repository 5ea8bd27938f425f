"""Tests of teams, sign-in and node identity."""
