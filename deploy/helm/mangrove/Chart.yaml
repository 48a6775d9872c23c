apiVersion: v2
name: mangrove
description: A leaderless, replicated key-value store whose replicas verify that they are identical
type: application
version: 0.15.0
appVersion: "0.15.0"
# The pods use the `sleep` action for preStop, which is enabled by default since Kubernetes 1.30.
kubeVersion: ">=1.30.0-0"
keywords:
  - database
  - key-value
