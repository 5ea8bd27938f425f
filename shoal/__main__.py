"""`python -m shoal` runs the CLI."""

from shoal.launcher import run_client

if __name__ == "__main__":
    run_client()
