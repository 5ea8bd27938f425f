"""The README's commands on the hosts and networks that people rent."""
