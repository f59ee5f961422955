# What runs in the operator's cluster: pairs of a collection's path and an object to create there.
- [/api/v1/namespaces, {metadata: {name: bystander}}]
- [/api/v1/namespaces/default/configmaps, {metadata: {name: quorum}}]
- [/api/v1/namespaces/default/configmaps, {metadata: {name: bulk}}]
- - /api/v1/namespaces/default/configmaps
  - &scripts
    metadata: {name: scripts}
    data:
      # Syncs a number to both volumes, and responds with all that each has.
      append: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\n'
        for volume in /data /wal; do
          echo " $QUERY_STRING " | dd conv=fsync 2>/dev/null >>$volume/journal && cat $volume/journal && echo ';'
        done
      relay: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\n'
        exec wget -qO- http://web.bystander.svc.cluster.local./cgi-bin/hello 2>&1
      hello: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\nhello'
- [/api/v1/namespaces/bystander/configmaps, *scripts]

# No fault or procedure concerns worker2.
- - /apis/apps/v1/namespaces/bystander/deployments
  - metadata: {name: web}
    spec:
      selector: {matchLabels: {app: web}}
      template:
        metadata: {labels: {app: web}}
        spec:
          nodeSelector: {kubernetes.io/hostname: worker2}
          volumes: &volumes [{name: scripts, configMap: {name: scripts, defaultMode: 493}}]
          containers:
            - name: main
              image: busybox:1.36
              command: [httpd, -f, -h, /www]
              volumeMounts: [{name: scripts, mountPath: /www/cgi-bin}]
- - /api/v1/namespaces/bystander/services
  - {metadata: {name: web}, spec: {type: NodePort, selector: {app: web}, ports: [{port: 80, nodePort: 30080}]}}

# Advice to scale it down would delete volumes.
- - /apis/apps/v1/namespaces/default/statefulsets
  - metadata: {name: db}
    spec:
      replicas: 2
      podManagementPolicy: Parallel
      persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete}
      selector: {matchLabels: {app: db}}
      volumeClaimTemplates:
        - {metadata: {name: data}, spec: &claim {accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}}
        - {metadata: {name: wal}, spec: *claim}
      template:
        metadata: {labels: {app: db}}
        spec:
          terminationGracePeriodSeconds: 2
          affinity:
            nodeAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: NotIn, values: [worker2]}]}]
          volumes: *volumes
          containers:
            - name: main
              image: busybox:1.36
              command: [sh, -c, 'dd if=/dev/urandom of=/data/ballast bs=1M count=8; exec httpd -f -h /www']
              volumeMounts: [{name: scripts, mountPath: /www/cgi-bin}, {name: data, mountPath: /data}, {name: wal, mountPath: /wal}]
- - /api/v1/namespaces/default/services
  - metadata: {name: db-0}
    spec: {type: NodePort, selector: {statefulset.kubernetes.io/pod-name: db-0}, ports: [{port: 80, nodePort: 30090}]}
- - /api/v1/namespaces/default/services
  - metadata: {name: db-1}
    spec: {type: NodePort, selector: {statefulset.kubernetes.io/pod-name: db-1}, ports: [{port: 80, nodePort: 30091}]}
