#!/bin/sh
# Do what `taskgraph get-etcd` does, also before taskgraph is installed.
# $1: the directory for etcd (optional).
exec python3 -I "$(dirname "$0")/../taskgraph/core/etcd/executable.py" "$@"
