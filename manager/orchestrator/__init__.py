"""The orchestrator (pipeline step 3): reconciles each service's tasks with its spec.

Start at `decisions` and `plan`. The modules at this level keep each slot filled, and each subpackage adds
one subject.
"""
