//go:build packages

// Package kubernetes imports the packages whose tests scripts/kubernetes.sh runs, so that
// `go mod tidy` records the dependencies of these tests.
package kubernetes

import (
	_ "k8s.io/apiserver/pkg/registry/generic/registry"
	_ "k8s.io/apiserver/pkg/storage/cacher"
	_ "k8s.io/apiserver/pkg/storage/etcd3"
	_ "k8s.io/apiserver/pkg/storage/storagebackend/factory"
)
