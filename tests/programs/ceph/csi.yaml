apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: rbd.csi.example.com}
spec: {attachRequired: true, fsGroupPolicy: File}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: cephfs.csi.example.com}
spec: {attachRequired: true, fsGroupPolicy: File}
---
# The privileges and mounts of ceph-csi's node plugins.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: csi-node}
spec:
  selector: {matchLabels: {app: csi-node}}
  template:
    metadata: {labels: {app: csi-node}}
    spec:
      nodeSelector: {example.com/vm: "true"}
      priorityClassName: system-node-critical
      hostNetwork: true
      hostPID: true
      containers:
        - name: driver
          image: ${IMAGE}
          command: [python3, -u, /csi/driver.py]
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          securityContext: {privileged: true}
          volumeMounts:
            - {name: csi, mountPath: /csi}
            - {name: keys, mountPath: /tmp}
            - {name: plugins, mountPath: /var/lib/kubelet/plugins, mountPropagation: Bidirectional}
            - {name: pods, mountPath: /var/lib/kubelet/pods, mountPropagation: Bidirectional}
            - {name: registry, mountPath: /registration}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
            - {name: mount-options, mountPath: /run/mount}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
      volumes:
        - {name: csi, configMap: {name: csi}}
        - {name: keys, emptyDir: {medium: Memory}}
        - {name: plugins, hostPath: {path: /var/lib/kubelet/plugins, type: Directory}}
        - {name: pods, hostPath: {path: /var/lib/kubelet/pods, type: Directory}}
        - {name: registry, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: dev, hostPath: {path: /dev}}
        - {name: sys, hostPath: {path: /sys}}
        - {name: mount-options, hostPath: {path: /run/mount}}
        - {name: modules, hostPath: {path: /lib/modules}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: csi-attacher}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: csi-attacher}
rules:
  - {apiGroups: [storage.k8s.io], resources: [volumeattachments, volumeattachments/status], verbs: [watch, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: csi-attacher}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: csi-attacher}
subjects: [{kind: ServiceAccount, name: csi-attacher, namespace: default}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: csi-attacher}
spec:
  selector: {matchLabels: {app: csi-attacher}}
  template:
    metadata: {labels: {app: csi-attacher}}
    spec:
      serviceAccountName: csi-attacher
      nodeSelector: {kubernetes.io/hostname: server3}
      containers:
        - name: attacher
          image: ${IMAGE}
          command: [python3, -u, /csi/attacher.py]
          volumeMounts: [{name: csi, mountPath: /csi}]
      volumes: [{name: csi, configMap: {name: csi}}]
