# Installed by the cluster setting `localPathClass`. Rancher's provisioner of this name ignores a claim's size, so
# the claims that were written for it often exceed the disk.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local-path, annotations: {local.pintle.io/overcommit: "true"}}
provisioner: local.pintle.io
reclaimPolicy: Delete
volumeBindingMode: WaitForFirstConsumer
allowVolumeExpansion: true
