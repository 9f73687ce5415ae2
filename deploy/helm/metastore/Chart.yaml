apiVersion: v2
name: metastore
description: A replicated key-value store with etcd's API, which heals itself
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.28.0-0"
