# A node in a container. Data is in /data; clients on 6379, nodes on 16379, metrics on 26379.
#
#   docker build -t redynamo --build-arg SOURCE_COMMIT="$(git rev-parse HEAD)" .
#   docker run -p 6379:6379 -v data:/data redynamo
#   docker run --restart on-failure redynamo     (a disk that hangs ends the process, with one line that says so)
#   docker run redynamo --requirepass secret --maxmemory 1gb
#
# It stands in for an image of Redis: 'command: redis-server --appendonly yes' and a health check with 'redis-cli ping' work.
# A node has stopped when 'shutdown-timeout' is over, 10 seconds unless you say otherwise, which is also how long Docker waits
# before it kills; give 'stop_grace_period' as many seconds if you set more.
#
# Probes of Kubernetes: /health on the admin port says that the node is alive, /ready that it holds what it should and takes
# writes. A node that has much to read needs a startupProbe.
#
# A cluster also needs the same on every node: --cluster-secret, --found-by-majority yes, and --join <the nodes' names>.

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
# For --version and INFO, since .git is not copied. Without it they say "unknown".
ARG SOURCE_COMMIT
RUN cargo build --release --locked

FROM debian:bookworm-slim
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates redis-tools \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --system --gid 999 redynamo \
    && useradd --system --uid 999 --gid redynamo --home-dir /data redynamo \
    && install -d -o redynamo -g redynamo /data
COPY --from=build /src/target/release/redynamo /src/docker-entrypoint.sh /usr/local/bin/
RUN cd /usr/local/bin \
    && ln -s redynamo redis-server && ln -s redynamo valkey-server && ln -s /usr/bin/redis-cli valkey-cli \
    && echo 'dir /data' > /etc/redynamo-image.conf
COPY --from=build /src/LICENSE /src/redynamo.conf /usr/share/doc/redynamo/
USER redynamo
WORKDIR /data
VOLUME /data
EXPOSE 6379 16379 26379

# The container's network is the boundary, as with the image of Redis: set a password before publishing the port. A 'dir' in a
# configuration that is mounted counts, since a volume of its own may belong to it.
ENV REDYNAMO_BIND="* -::*" REDYNAMO_PROTECTED_MODE=no REDYNAMO_DEFAULTS=/etc/redynamo-image.conf

HEALTHCHECK --interval=10s --timeout=3s --start-period=30s CMD ["redynamo", "ping"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]
