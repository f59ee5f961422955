# What runs in the cluster of `cargo xtask chaos`: pairs of a collection's path and an object to create there.
- [/api/v1/namespaces, {metadata: {name: data}}]
- [/api/v1/namespaces, {metadata: {name: owners}}]
- [/api/v1/namespaces, {metadata: {name: access}}]
- [/api/v1/namespaces, {metadata: {name: contended}}]
- [/api/v1/namespaces/data/configmaps, {metadata: {name: register-0}}]
- [/api/v1/namespaces/data/configmaps, {metadata: {name: register-1}}]
- [/api/v1/namespaces/access/configmaps, {metadata: {name: guarded}}]
- [/api/v1/namespaces/default/configmaps, {metadata: {name: bulk}}]
- [/api/v1/namespaces/default/configmaps, {metadata: {name: server1}}]
- [/api/v1/namespaces/default/configmaps, {metadata: {name: server2}}]
- [/api/v1/namespaces/default/configmaps, {metadata: {name: server3}}]
- [/api/v1/namespaces/contended/resourcequotas, {metadata: {name: quota}, spec: {hard: {secrets: "3"}}}]
- - /apis/rbac.authorization.k8s.io/v1/namespaces/access/roles
  - {metadata: {name: reader}, rules: [{apiGroups: [""], resources: [configmaps], verbs: [get, list]}]}

- - /api/v1/namespaces/default/configmaps
  - metadata: {name: scripts}
    data:
      relay: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\n'
        exec wget -qO- http://backend.default.svc.cluster.local./cgi-bin/hello 2>&1
      hello: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\nhello'
      write: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\n'
        echo " $QUERY_STRING " | dd of=/data/$QUERY_STRING conv=fsync 2>/dev/null && echo "$CHAOS_POD"
      read: |
        #!/bin/sh
        printf 'Content-Type: text/plain\r\n\r\n'
        echo "$CHAOS_POD"
        cat /data/*

# Each node relays requests from its NodePort via DNS and a ClusterIP to a backend on a worker.
- - /apis/apps/v1/namespaces/default/daemonsets
  - metadata: {name: front}
    spec:
      selector: {matchLabels: {app: front}}
      template:
        metadata: {labels: {app: front}}
        spec: &pod
          terminationGracePeriodSeconds: 2
          volumes: [{name: scripts, configMap: {name: scripts, defaultMode: 493}}]
          containers:
            - &container
              name: main
              image: busybox:1.36
              command: [httpd, -f, -h, /www]
              volumeMounts: [{name: scripts, mountPath: /www/cgi-bin}]
              env:
                - {name: CHAOS_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
                - {name: CHAOS_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
                - {name: CHAOS_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- - /api/v1/namespaces/default/services
  - metadata: {name: front}
    spec: {type: NodePort, externalTrafficPolicy: Local, selector: {app: front}, ports: [{port: 80, nodePort: 30080}]}
- - /apis/apps/v1/namespaces/default/deployments
  - metadata: {name: backend}
    spec:
      replicas: 2
      selector: {matchLabels: {app: backend}}
      template:
        metadata: {labels: {app: backend}}
        spec: {<<: *pod, nodeSelector: {role: agent}}
- - /api/v1/namespaces/default/services
  - {metadata: {name: backend}, spec: {selector: {app: backend}, ports: [{port: 80}]}}

# One volume on each node.
- - /apis/apps/v1/namespaces/default/statefulsets
  - metadata: {name: db}
    spec:
      replicas: 5
      serviceName: db
      podManagementPolicy: Parallel
      selector: {matchLabels: {app: db}}
      volumeClaimTemplates:
        - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Mi}}}}
      template:
        metadata: {labels: {app: db}}
        spec:
          <<: *pod
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: db}}}
          containers:
            - <<: *container
              volumeMounts: [{name: scripts, mountPath: /www/cgi-bin}, {name: data, mountPath: /data}]
- - /api/v1/namespaces/default/services
  - metadata: {name: db}
    spec: {type: NodePort, externalTrafficPolicy: Local, selector: {app: db}, ports: [{port: 80, nodePort: 30081}]}

# Ordinals that can move to another node.
- - /apis/apps/v1/namespaces/default/statefulsets
  - metadata: {name: roaming}
    spec:
      replicas: 3
      serviceName: roaming
      podManagementPolicy: Parallel
      selector: {matchLabels: {app: roaming}}
      template:
        metadata: {labels: {app: roaming}}
        spec: *pod
