"""Runs Compose projects on a swarm, for `shoal up`, `shoal down` and `shoal project`.

An `up` goes through these modules:

    places      which node has the files and folders that a project mounts
    folders     folders beside the file that travel to the nodes
    building    images that are built from the project's folder
    pulled      images that `project pull` has fetched
    planning    the requests, and what they would change
    changes     the lines that show this
    deploying   carries it out, in one change of the swarm
    waiting     follows all services until they run
    unkept      anonymous volumes that `docker compose` leaves behind
    attached    shows their logs afterwards

Others plan in the same way:

    repository  a commit of a git repository
    edited      a file that was changed in the console
    watch_rules, watching   files that change while the project runs

The other commands use what runs already:

    deployed    the services and tasks of a project, by the names that people use
    logs        the logs of all services in one stream
    control     stops and starts services
    edits       brings edited files to services that start again
    removal     deletes volumes and images on all nodes

`compose_specs` reads the files, and converts them into requests.
"""
