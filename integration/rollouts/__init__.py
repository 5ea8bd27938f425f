"""Compares what Shoal does and reports during a rollout with what a visitor of the application sees.

Each cell of the table deploys one of `releases.py` through one of the rows in `table.py`. `judge.py` has
the rules. `disturbances.py` has the other half: what a good release must survive.
"""
