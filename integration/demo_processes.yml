# The stack of `make demo` where tasks are plain processes. The demo sets the variables.
# With containers, it deploys stack_specs/examples/demo.yml.

services:
  web:
    image: ${DEMO_IMAGE}
    command: ["${DEMO_SCRIPT}", "${DEMO_PORT}"]
    environment:
      TASK: "{{.Task.Name}}"
      NODE: "{{.Node.Hostname}}"
    ports:
      - "${DEMO_PORT}:${DEMO_PORT}"
    secrets:
      - greeting
    x-shoal:
      readiness:
        tcp: ${DEMO_PORT}
    deploy:
      replicas: 6
      restart_policy:
        delay: 1s

networks:
  default: # the userspace proxy has no overlay networks
    name: bridge
    external: true

secrets:
  greeting:
    external: true
