apiVersion: v2
name: distribkv
description: A strongly consistent, replicated key-value store with etcd's API
type: application
version: 0.8.0
appVersion: "0.8.0"
