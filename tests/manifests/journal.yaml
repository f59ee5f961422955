# A pod that writes to a built-in volume until the end of its grace period. It syncs each line to /data/journal, and then
# acknowledges it in /srv on the host. Its second volume is never mounted, so that has no directory.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}}
  - {metadata: {name: unused}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      volumes: [{name: srv, hostPath: {path: /srv}}]
      containers:
      - name: main
        image: busybox:1.36
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        volumeMounts: [{name: data, mountPath: /data}, {name: srv, mountPath: /srv}]
        command:
        - sh
        - -c
        - |
          while read id </proc/sys/kernel/random/uuid; do
            echo $id $NODE | dd conv=fsync 2>/dev/null >>/data/journal && echo $id $NODE >>/srv/acknowledged
            sleep 0.05
          done
