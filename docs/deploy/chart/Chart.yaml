apiVersion: v2
name: raftcoord
description: A raftcoord cluster with TLS, the resolver and backups
version: 0.7.0
appVersion: 0.7.0
