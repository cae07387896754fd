#!/bin/sh
# The first process of a container. As in the images of Redis, a command may be flags, a configuration file, a server by its
# name, one of the tools, or a shell; here it may also be a subcommand of redynamo.
case "${1:-}" in
    sh | bash | */sh | */bash | redis-* | valkey-* | */redis-* | */valkey-*) exec "$@" ;;
esac
exec redynamo "$@"
