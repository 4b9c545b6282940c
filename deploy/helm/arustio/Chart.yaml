apiVersion: v2
name: arustio
description: A distributed file system with one namespace and a shared cache in front of object stores
type: application
version: 0.1.0
appVersion: 0.1.0
# The sleep action of preStop hooks and ValidatingAdmissionPolicy are on by default since 1.30.
kubeVersion: ">=1.30.0-0"
keywords: [filesystem, cache, s3, csi]
annotations:
  licenses: Apache-2.0
