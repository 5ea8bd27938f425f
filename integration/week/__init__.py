"""A seeded, model-based test in which a team works on one Compose project for a week.

Three developers and a CI job edit, commit and run commands from their own checkouts, on a computer that
shares no files with the nodes. After each command, every container reports the files that it sees.

- `steps` turns a seed into a list of steps, and classifies the commands of the CLI.
- `application` defines the project, and `checkouts` maintains its Git clones.
- `site` has the cluster and the registry, and causes faults.
- `model` predicts what the containers see.
- `probe` asks the containers.
- `player` runs the steps and compares the two.
"""
