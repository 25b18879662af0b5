apiVersion: v2
name: stead
description: An Incus cluster whose members are pods, each in its own virtual machine
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
keywords: [incus, lxd, containers, virtual-machines]
