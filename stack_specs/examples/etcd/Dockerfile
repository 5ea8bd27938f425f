ARG BASE=debian:13-slim
FROM $BASE
# Existing volumes belong to the user and group IDs below, so they must not depend on the list of packages.
RUN apt-get update \
    && apt-get install -y --no-install-recommends etcd-server etcd-client netcat-openbsd \
    && rm -rf /var/lib/apt/lists/* \
    && groupmod -o -g 101 etcd && usermod -o -u 100 etcd \
    && install -d -o etcd -g etcd -m 700 /data
COPY start-etcd /usr/local/bin/
USER etcd
CMD ["bash", "/usr/local/bin/start-etcd"]
