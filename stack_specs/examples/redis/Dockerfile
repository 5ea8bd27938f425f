ARG BASE=debian:13-slim
FROM $BASE
# Existing volumes belong to the user and group IDs below, so they must not depend on the list of packages.
RUN apt-get update \
    && apt-get install -y --no-install-recommends redis-server netcat-openbsd \
    && rm -rf /var/lib/apt/lists/* \
    && groupmod -o -g 101 redis && usermod -o -u 100 redis \
    && install -d -o redis -g redis /data
COPY redis-ha /usr/local/bin/
USER redis
WORKDIR /data
