apiVersion: v2
name: annulus
description: The Annulus operator, which runs leaderless, disk-backed, Redis-compatible key-value stores
type: application
version: 0.12.0
appVersion: 0.12.0
kubeVersion: ">=1.31.0-0"
keywords: [key-value, dynamo, redis, operator]
