"""`shoald doctor`: diagnoses problems on this host and suggests a remediation for each.

The `gather*` modules only collect facts. The checks are pure functions of those facts.
"""
