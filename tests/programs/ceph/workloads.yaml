apiVersion: v1
kind: PersistentVolume
metadata: {name: db}
spec:
  storageClassName: rbd
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  csi:
    driver: rbd.csi.example.com
    volumeHandle: db
    fsType: ext4
    volumeAttributes: {monitors: "${MONITORS}", pool: rbd}
    nodeStageSecretRef: {name: csi-rbd, namespace: default}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec:
  selector: {app: db}
  ports: [{port: 5432}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      nodeSelector: {example.com/vm: "true"}
      securityContext: {fsGroup: 999, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: postgres
          image: ${POSTGRES_IMAGE}
          # Without a readiness probe, which would keep an emulated CPU busy.
          startupProbe: {exec: {command: [pg_isready]}, periodSeconds: 2, timeoutSeconds: 30, failureThreshold: 300}
          volumeMounts: [{name: data, mountPath: /var/lib/postgresql/data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: rbd, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
# Inserts five rows a second, and logs each once its commit is acknowledged.
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  nodeSelector: {kubernetes.io/hostname: server1}
  containers:
    - name: writer
      image: ${POSTGRES_IMAGE}
      command:
        - sh
        - -c
        - |
          until psql --quiet --command 'CREATE TABLE IF NOT EXISTS writes (id uuid PRIMARY KEY)'; do sleep 1; done
          while sleep 0.5; do
            psql --quiet --no-align --tuples-only --field-separator ' ' <<'END'
          INSERT INTO writes VALUES (gen_random_uuid())
          RETURNING 'committed', id, extract(epoch FROM pg_postmaster_start_time()), pg_backend_pid() \watch 0.2
          END
          done
      env:
        - {name: PGHOST, value: db}
        # Notices a server that has lost power.
        - {name: PGSERVICEFILE, value: /config/service.conf}
        - {name: PGSERVICE, value: db}
      volumeMounts: [{name: config, mountPath: /config}]
  volumes: [{name: config, configMap: {name: writer}}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: writer}
data:
  service.conf: |
    [db]
    connect_timeout=10
    keepalives_idle=5
    keepalives_interval=1
    tcp_user_timeout=20000
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: share}
spec:
  storageClassName: cephfs
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  csi:
    driver: cephfs.csi.example.com
    volumeHandle: share
    volumeAttributes: {monitors: "${MONITORS}"}
    nodeStageSecretRef: {name: csi-cephfs, namespace: default}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: share}
spec: {storageClassName: cephfs, accessModes: [ReadWriteMany], resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: share}
spec:
  selector: {matchLabels: {app: share}}
  template:
    metadata: {labels: {app: share}}
    spec:
      nodeSelector: {example.com/vm: "true"}
      terminationGracePeriodSeconds: 1
      containers:
        - name: shell
          image: ${IMAGE}
          command: [sleep, 1d]
          volumeMounts: [{name: share, mountPath: /share}]
      volumes: [{name: share, persistentVolumeClaim: {claimName: share}}]
