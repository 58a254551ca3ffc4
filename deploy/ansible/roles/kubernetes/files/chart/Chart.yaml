apiVersion: v2
name: basalt
description: Distributed block storage for Kubernetes, served over NVMe/TCP
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.31.0-0"
keywords: [storage, csi, nvme]
