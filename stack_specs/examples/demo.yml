# The stack of `make demo`: six replicas of a small web server, and a client on the same network.
#
#   echo "the fish swim at dawn" | shoal secret create greeting -
#   shoal stack deploy --compose-file demo.yml demo
#   curl http://ANY-NODE:8080/
#
# The file uses only Docker's keys, so `docker stack deploy` also accepts it.

services:
  web: # the service is named demo_web, and resolves as `web` on its network
    image: shoal/demo:latest # built by the demo from BusyBox
    command: ["/bin/demo-web"] # listens on port 8000 and responds with its task name
    environment:
      TASK: "{{.Task.Name}}" # filled in for each replica when it starts
      NODE: "{{.Node.Hostname}}"
    ports:
      - "8080:8000" # every node serves port 8080, whether or not it runs a replica
    networks:
      - front
    secrets:
      - greeting # a file in memory, /run/secrets/greeting, only on nodes that run a replica
    configs:
      - source: page
        target: /tmp/www/index.html
    healthcheck:
      test: ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8000/"]
      interval: 1s
      timeout: 3s
      retries: 3
      start_period: 10s
    stop_grace_period: 3s
    deploy:
      replicas: 6
      placement:
        max_replicas_per_node: 3 # so that no node ends up with all of them
      update_config:
        parallelism: 2
        order: start-first # a new replica is healthy before an old one stops
        failure_action: rollback
      restart_policy:
        condition: any
        delay: 1s

  client: # reaches the web service by name: nslookup web, wget http://web:8000/
    image: shoal/demo:latest
    command: ["busybox", "tail", "-f", "/dev/null"]
    networks:
      - front
    stop_grace_period: 1s

networks:
  front: # a network across all nodes; the default driver is overlay

secrets:
  greeting:
    external: true # created by the first command above

configs:
  page:
    file: ./demo.html # created from this file when the stack is deployed
