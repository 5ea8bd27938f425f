"""Tests of stacks, rollouts, rollbacks and GitOps."""
