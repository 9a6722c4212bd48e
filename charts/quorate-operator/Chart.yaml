apiVersion: v2
name: quorate-operator
description: Runs Quorate clusters, etcd-compatible key-value stores, on Kubernetes
type: application
version: 0.8.0
appVersion: "0.8.0"
kubeVersion: ">= 1.30.0-0"
