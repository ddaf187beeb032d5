apiVersion: v2
name: braid
description: A sharded, multi-raft key-value store with the etcd v3 API
type: application
version: 0.7.0
appVersion: 0.7.0
# The preStop sleep action requires 1.30.
kubeVersion: ">=1.30.0-0"
