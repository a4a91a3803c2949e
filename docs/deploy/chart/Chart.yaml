apiVersion: v2
name: raftcoord
description: A raftcoord cluster with TLS, the resolver and backups
version: 0.14.0
appVersion: 0.14.0
