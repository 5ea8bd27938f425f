"""Tests of HTTP ingress and DNS failover."""
