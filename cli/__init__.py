"""The `shoal` command: a client of the Docker API with Docker's commands and flags.

`main` finds the command in its table, `command` reads its flags (`flags/`) and calls its function in
`commands/`. The function gets a `Session`, sends requests with `client`, and shows the answers with `render`.
The other modules are parts that several commands share. They belong together as follows:

    the daemon            endpoint, contexts, ssh, http, daemon_level
    what is printed       columns, screen, human, json_text, api_types, output
    services from flags   service_spec, service_update, extensions, lookup, image_digests
    stacks                stack_files (the steps in order), stack_prepare, stack_plan, deployment
    waiting for services  progress (the loop), convergence (the decision), reasons
    programs              target, main_process, terminal, detach_keys
    builds                build_context, ignored_files, build_session, build_trace, build_display
    registries            registry, credential_store, image_transfer, transfer

A module imports only what every command needs. The rest is imported in the function that uses it, because an
import often takes longer than the command itself.
"""
