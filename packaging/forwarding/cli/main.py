"""Keeps `python -m cli.main` working. The installers of earlier versions also import this module."""

from shoal.cli.main import main

if __name__ == "__main__":
    main()
