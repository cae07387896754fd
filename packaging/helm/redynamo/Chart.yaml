apiVersion: v2
name: redynamo
description: A replacement for Redis with Sentinel that keeps confirmed writes, holds more than memory, and grows
type: application
# Both are the version of Cargo.toml.
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.27.0-0"
