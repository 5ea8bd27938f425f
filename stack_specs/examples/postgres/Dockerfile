ARG BASE=debian:13-slim
FROM $BASE
# Existing volumes belong to the user and group IDs below, so they must not depend on the list of packages.
RUN apt-get update \
    && apt-get install -y --no-install-recommends postgresql-17 patroni python3-etcd \
    && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/17 /etc/postgresql/17 \
    && groupmod -o -g 102 postgres && usermod -o -u 100 postgres \
    && install -d -o postgres -g postgres /data /run/postgresql
# Debian's etcd reports stream errors under `code`, but Patroni 4.0 reads only `grpc_code`. Without this fix, the
# primary demotes itself instead of retrying if an etcd member stops while it renews its lease.
RUN sed -i "s/data_error\['grpc_code'\]/data_error.get('grpc_code') or data_error['code']/" \
    /usr/lib/python3/dist-packages/patroni/dcs/etcd3.py
COPY patroni.yml /etc/patroni/config.yml
COPY start-patroni /usr/local/bin/
ENV LANG=C.UTF-8 PATRONICTL_CONFIG_FILE=/run/postgresql/patroni.yml
USER postgres
CMD ["bash", "/usr/local/bin/start-patroni"]
