"""The programs behind the Makefile's test targets: suites, their summary, and other Python environments."""
