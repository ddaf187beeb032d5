apiVersion: v2
name: braid
description: A sharded, multi-raft key-value store with the etcd v3 API
type: application
version: 0.8.0
appVersion: 0.8.0
# The preStop sleep action requires 1.30.
kubeVersion: ">=1.30.0-0"
