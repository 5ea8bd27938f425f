"""`service rm`: remove services. Returns immediately, and the tasks stop in the background."""

from shoal.cli.cmdutil.simple_command import per_name_command
from shoal.cli.framework.command import Names

rm = per_name_command(
    "rm",
    "DELETE /services/{}",
    "Remove one or more services",
    arguments="SERVICE [SERVICE...]",
    aliases=("remove",),
    complete="service",
    names=Names("service", "advise"),
    revokes=True,
)
