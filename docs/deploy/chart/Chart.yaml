apiVersion: v2
name: raftcoord
description: A raftcoord cluster with TLS, the resolver and backups
version: 0.13.0
appVersion: 0.13.0
