apiVersion: v2
name: redynamo
description: Amazon's Dynamo as a drop-in Redis
type: application
# Both are the version of Cargo.toml.
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
