# Workloads whose pods an operation cannot count on seeing. They are created once the StatefulSet has its volumes.
- - /api/v1/namespaces/default/persistentvolumeclaims
  - {metadata: {name: dumps}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Mi}}}}
# Only its template ties `dumps` to the volumes of db-0.
- - /apis/batch/v1/namespaces/default/cronjobs
  - metadata: {name: dump}
    spec:
      schedule: &never 0 0 29 2 *
      jobTemplate:
        spec:
          template:
            spec:
              restartPolicy: Never
              containers:
                - name: main
                  image: busybox:1.36
                  volumeMounts: [{name: data, mountPath: /data}, {name: dumps, mountPath: /dumps}]
              volumes:
                - {name: data, persistentVolumeClaim: {claimName: data-db-0}}
                - {name: dumps, persistentVolumeClaim: {claimName: dumps}}
- - /apis/batch/v1/namespaces/default/jobs
  - metadata: {name: migrate}
    spec:
      suspend: true
      template: &once
        spec:
          restartPolicy: Never
          containers: &containers
            - name: main
              image: busybox:1.36
              command: [sh, -c, 'trap exit TERM; sleep 86400 & wait']
              volumeMounts: [{name: data, mountPath: /data}]
          volumes: &volumes [{name: data, persistentVolumeClaim: {claimName: wal-db-1}}]
- - /apis/apps/v1/namespaces/default/deployments
  - metadata: {name: scaled}
    spec:
      replicas: 0
      selector: {matchLabels: {app: scaled}}
      template: {metadata: {labels: {app: scaled}}, spec: {containers: *containers, volumes: *volumes}}
# It is paused once it has a pod.
- - /apis/apps/v1/namespaces/default/deployments
  - metadata: {name: paused}
    spec:
      selector: {matchLabels: {app: paused}}
      template: {metadata: {labels: {app: paused}}, spec: {containers: *containers, volumes: *volumes}}

# Some rounds pin these two to the machine of db-1.
- - /apis/batch/v1/namespaces/default/cronjobs
  - {metadata: {name: pinned-idle}, spec: {schedule: *never, jobTemplate: {spec: {template: *once}}}}
- - /apis/apps/v1/namespaces/default/deployments
  - metadata: {name: pinned-busy}
    spec:
      selector: {matchLabels: {app: pinned-busy}}
      template:
        metadata: {labels: {app: pinned-busy}}
        spec:
          tolerations: [{key: node.kubernetes.io/unschedulable, operator: Exists}]
          containers: *containers
          volumes: [{name: data, emptyDir: {}}]
