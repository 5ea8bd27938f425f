ARG BASE=debian:13-slim
FROM $BASE
# Existing volumes belong to these IDs, so they must not depend on the list of packages.
RUN id redis 2>/dev/null || { groupadd -r -g 101 redis && useradd -r -u 100 -g redis -d /var/lib/redis redis; }
RUN apt-get update \
    && apt-get install -y --no-install-recommends redis-server netcat-openbsd \
    && rm -rf /var/lib/apt/lists/* \
    && install -d -o redis -g redis /data
COPY redis-ha /usr/local/bin/
USER redis
WORKDIR /data
