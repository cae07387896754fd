# A node in a container; see docs/deploying.md. Data is in /data; clients on 6379, nodes on 16379, metrics on 26379.
#
#   docker build -t redynamo --build-arg SOURCE_COMMIT="$(git rev-parse HEAD)" .

# packaging/build sets this to "given", so that the image has the binary of the packages.
ARG PROGRAM=compiled
ARG BASE=debian:bookworm-slim

FROM rust:1.100-bookworm AS compiled
WORKDIR /src
COPY . .
# For --version and INFO, since .git is not copied. Without it they say "unknown".
ARG SOURCE_COMMIT
RUN packaging/binary /redynamo && packaging/licenses >/copyright

FROM scratch AS given
# Patterns, since older builders run this stage even where it is not used and the files are missing.
COPY redynamo* copyright* /

FROM ${PROGRAM} AS program

FROM ${BASE} AS tools
COPY packaging/image-root /
RUN /image-root

FROM scratch
COPY --from=tools /image /
COPY --from=program /redynamo /usr/local/bin/
COPY --from=program /copyright /usr/share/doc/redynamo/
COPY redynamo.conf /usr/share/doc/redynamo/
COPY docker-entrypoint.sh /usr/local/bin/
# A number, so that Kubernetes can check runAsNonRoot.
USER 999:999
WORKDIR /data
VOLUME /data
EXPOSE 6379 16379 26379

# The container's network is the boundary, as with the image of Redis: set a password before publishing the port. A 'dir' in a
# configuration that is mounted counts, since a volume of its own may belong to it.
ENV PATH=/usr/local/bin:/usr/bin REDYNAMO_BIND="* -::*" REDYNAMO_PROTECTED_MODE=no REDYNAMO_DEFAULTS=/etc/redynamo-image.conf

HEALTHCHECK --interval=10s --timeout=3s --start-period=30s CMD ["redynamo", "ping"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["docker-entrypoint.sh"]
