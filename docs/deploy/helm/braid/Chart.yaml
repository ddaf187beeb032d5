apiVersion: v2
name: braid
description: etcd's API on as many raft groups as the data needs
type: application
version: 0.4.0
appVersion: 0.4.0
# From 1.30 on pods may rest before they end.
kubeVersion: ">=1.30.0-0"
