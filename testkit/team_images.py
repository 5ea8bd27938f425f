"""Gives a team the test image, which no registry offers."""

from testkit.cluster_rig import Daemon


def share_image(manager: Daemon, *stacks: str, image: str = "shoal-lab") -> None:
    """Deploy the image once in each stack, by name, because each node has imported its own copy."""
    for stack in stacks:
        flags = ("--detach", "--no-resolve-image", "--image-from", "registry", "--replicas", "0")
        limits = ("--limit-cpu", "0.1", "--limit-memory", "8M")
        manager.shoal("service", "create", *flags, *limits, "--name", f"{stack}_image", image)
    manager.shoal("service", "rm", *(f"{stack}_image" for stack in stacks))
