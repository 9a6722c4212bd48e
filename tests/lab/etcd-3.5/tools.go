//go:build tools

// Package tools pins etcd 3.5. Its libraries have the versions of ../etcd where possible, so both builds share them.
package tools

import (
	_ "go.etcd.io/etcd/etcdutl/v3"
	_ "go.etcd.io/etcd/server/v3"
)
