apiVersion: v2
name: microos
description: Dedicated microos nodes, which applications join as clients.
type: application
version: 0.7.0
appVersion: "0.7.0"
kubeVersion: ">=1.25.0-0"
