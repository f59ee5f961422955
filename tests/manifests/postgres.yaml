# An ordinary StatefulSet that names no StorageClass, and a client that commits numbered rows.
apiVersion: v1
kind: Service
metadata:
  name: postgres
spec:
  selector: {app: postgres}
  ports:
  - port: 5432
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
spec:
  serviceName: postgres
  selector:
    matchLabels: {app: postgres}
  template:
    metadata:
      labels: {app: postgres}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999}
      containers:
      - name: postgres
        image: localhost/postgres:15
        readinessProbe:
          tcpSocket: {port: 5432}
          periodSeconds: 1
        volumeMounts:
        - {name: data, mountPath: /var/lib/postgresql/data}
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 1Gi}
---
# Appends to /srv/acknowledged on the host the ID of each row whose commit was acknowledged. IDs
# are random, so a row that was lost cannot be replaced by a later one.
apiVersion: v1
kind: Pod
metadata:
  name: writer
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 0}
  volumes:
  - {name: srv, hostPath: {path: /srv}}
  containers:
  - name: writer
    image: localhost/postgres:15
    env:
    - {name: PGHOST, value: postgres}
    - {name: PGCONNECT_TIMEOUT, value: "10"}
    command:
    - sh
    - -c
    - |
      while sleep 0.05; do
        read id </proc/sys/kernel/random/uuid
        psql -qc "set client_min_messages = warning; create table if not exists rows (id text); insert into rows values ('$id')" &&
          echo $id >>/srv/acknowledged
      done
    volumeMounts:
    - {name: srv, mountPath: /srv}
