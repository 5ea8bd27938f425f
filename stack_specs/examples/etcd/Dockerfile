ARG BASE=debian:13-slim
FROM $BASE
# Existing volumes belong to these IDs, so they must not depend on the list of packages.
RUN id etcd 2>/dev/null || { groupadd -r -g 101 etcd && useradd -r -u 100 -g etcd -d /var/lib/etcd etcd; }
RUN apt-get update \
    && apt-get install -y --no-install-recommends etcd-server etcd-client netcat-openbsd \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o etcd -g etcd -m 700 /data
COPY start-etcd /usr/local/bin/
USER etcd
CMD ["bash", "/usr/local/bin/start-etcd"]
