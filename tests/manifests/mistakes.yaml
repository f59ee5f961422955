# Everyday mistakes from public questions and troubleshooting guides, for tests/privileged/why_mistakes.rs.
#
# Each gets a namespace of its name. `container` and `pod` are merged into the Deployment `app`, which sleeps.
# `backend` adds the Deployment `db`, which listens on 8080, and the Service `db` on port 80. `then` is run with
# kubectl once `app` is available. `pintle why ASK` must report a problem, or with `note` exit with 0, and print every text of `expect`.

# Names and connections
host-in-another-namespace:
  note: true
  container: {env: [{name: DB_HOST, value: orders}]}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: orders, namespace: default}, spec: {ports: [{port: 80}]}}]
  expect: [orders.default]
host-with-a-typo:
  note: true
  backend: true
  container: {env: [{name: API_URL, value: "http://bd/v1"}]}
  expect: [no Service bd]
client-uses-the-target-port:
  note: true
  backend: true
  container: {envFrom: [{configMapRef: {name: settings}}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {DB_HOST: db, DB_PORT: "8080"}}]
  expect: [WrongPort, "8080"]
localhost-for-another-pod:
  note: true
  backend: true
  container: {env: [{name: DB_URL, value: "http://localhost:8080"}], command: [sh, -c, "while :; do wget -qO- $DB_URL; sleep 5; done"]}
  expect: [localhost is the pod itself]
host-network-without-cluster-dns:
  note: true
  backend: true
  pod: {hostNetwork: true}
  container: {env: [{name: DB_URL, value: "http://db"}]}
  expect: [ClusterFirstWithHostNet]
compose-name-in-a-secret:
  note: true
  container: {envFrom: [{secretRef: {name: login}}], command: [sh, -c, "while :; do wget -qO- $URL; sleep 5; done"]}
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {URL: "http://user:never-shown@mongo:27017"}}]
  expect: [no Service mongo]
egress-rule-has-the-service-port:
  note: true
  backend: true
  container: {command: [sh, -c, "while :; do timeout 2 wget -qO- db/hostname; sleep 3; done"]}
  objects:
    - apiVersion: networking.k8s.io/v1
      kind: NetworkPolicy
      metadata: {name: outbound}
      spec: {podSelector: {matchLabels: {app: app}}, policyTypes: [Egress], egress: [{ports: [{port: 80}, {port: 53, protocol: UDP}]}]}
  expect: [NetworkPolicy outbound]
ingress-rule-names-a-missing-label:
  note: true
  backend: true
  container: {env: [{name: DB_URL, value: "http://db"}]}
  objects:
    - apiVersion: networking.k8s.io/v1
      kind: NetworkPolicy
      metadata: {name: inbound}
      spec: {podSelector: {matchLabels: {app: db}}, ingress: [{from: [{namespaceSelector: {matchLabels: {name: shop}}}]}]}
  expect: [NetworkPolicy inbound]
udp-service-for-a-tcp-server:
  backend: true
  objects: [{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: db}, ports: [{port: 8080, protocol: UDP}]}}]
  ask: service/web
  expect: [listens on that port with TCP]
governing-service-selects-other-pods:
  note: true
  objects:
    - {apiVersion: v1, kind: Service, metadata: {name: peers}, spec: {clusterIP: None, selector: {app: peer}}}
    - apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: peers}
      spec:
        serviceName: peers
        replicas: 2
        selector: {matchLabels: {app: peers}}
        template: {metadata: {labels: {app: peers}}, spec: {terminationGracePeriodSeconds: 0, containers: [{name: c, image: "busybox:1.36", command: [sleep, "900"]}]}}
  ask: statefulset/peers
  expect: [no DNS names]

# Settings
variable-from-a-changed-config-map:
  note: true
  container: {envFrom: [{configMapRef: {name: settings}}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {LEVEL: info}}]
  then: [patch, configmap/settings, -p, '{"data": {"LEVEL": "debug"}}']
  expect: [ConfigMap settings, rollout restart]
sub-path-of-a-changed-config-map:
  note: true
  pod: {volumes: [{name: v, configMap: {name: settings}}]}
  container: {volumeMounts: [{name: v, mountPath: /etc/app.conf, subPath: app.conf}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {app.conf: a}}]
  then: [patch, configmap/settings, -p, '{"data": {"app.conf": "b"}}']
  expect: [subPath, rollout restart]
sub-path-is-not-a-key:
  note: true
  pod: {volumes: [{name: v, configMap: {name: settings}}]}
  container: {volumeMounts: [{name: v, mountPath: /etc/app.yaml, subPath: app.yaml}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {app.yml: a}}]
  expect: [no key app.yaml, app.yml]
variable-defined-too-late:
  note: true
  container: {env: [{name: GREETING, value: "hello $(NAME)"}, {name: NAME, value: world}]}
  expect: [$(NAME)]
shell-syntax-in-arguments:
  container: {env: [{name: SECONDS_TO_WAIT, value: "900"}], command: [sleep, $SECONDS_TO_WAIT]}
  expect: [$(SECONDS_TO_WAIT)]
service-link-shadows-a-variable:
  container: {command: [sh, -c, 'test -n "$REDIS_PORT" && echo "invalid port: $REDIS_PORT"; exit 1']}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: redis}, spec: {ports: [{port: 6379}]}}]
  expect: [enableServiceLinks]
password-ends-with-a-newline:
  note: true
  container:
    envFrom: [{secretRef: {name: login}}]
    command: [sh, -c, 'while :; do test "$PASSWORD" = pw || echo "FATAL: password authentication failed for user app"; sleep 5; done']
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: login}, data: {PASSWORD: cHcK}}]
  expect: [ends with a newline]
secret-in-another-namespace:
  container: {envFrom: [{secretRef: {name: elsewhere}}]}
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: elsewhere, namespace: default}}]
  expect: [Secret elsewhere does not exist, in namespace secret-in-another-namespace]
service-account-lacks-a-permission:
  note: true
  container:
    command:
      - sh
      - -c
      - 'while :; do echo "pods is forbidden: User \"system:serviceaccount:service-account-lacks-a-permission:default\" cannot list resource \"pods\" in API group \"\" in the namespace \"service-account-lacks-a-permission\""; sleep 5; done'
  expect: [create role, --verb=list]

# Commands and files
command-in-one-string:
  container: {command: [sleep 900]}
  expect: [separate items]
script-is-not-executable:
  pod: {volumes: [{name: v, configMap: {name: scripts}}]}
  container: {command: [/scripts/run.sh], volumeMounts: [{name: v, mountPath: /scripts}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: scripts}, data: {run.sh: "#!/bin/sh\nsleep 900\n"}}]
  expect: [defaultMode]
mount-hides-the-program:
  pod: {volumes: [{name: v, emptyDir: {}}]}
  container: {command: [/bin/sleep, "900"], volumeMounts: [{name: v, mountPath: /bin}]}
  expect: [hides the image's files]
read-only-root-without-tmp:
  container: {securityContext: {readOnlyRootFilesystem: true}, command: [sh, -c, "touch /tmp/pid && sleep 900"]}
  expect: [readOnlyRootFilesystem]
two-containers-on-one-port:
  pod: {initContainers: [{name: first, image: "busybox:1.36", restartPolicy: Always, command: [httpd, -f]}]}
  container: {command: [sh, -c, "sleep 1; exec httpd -f"]}
  expect: [share their ports]

# Volumes
claim-is-larger-than-its-volume:
  objects:
    - {apiVersion: v1, kind: PersistentVolume, metadata: {name: small}, spec: {storageClassName: a, capacity: {storage: 1G}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: a, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  ask: pvc/data
  expect: [volume small, 1G]
claim-has-another-access-mode:
  objects:
    - {apiVersion: v1, kind: PersistentVolume, metadata: {name: single}, spec: {capacity: {storage: 2Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: "", accessModes: [ReadWriteMany], resources: {requests: {storage: 2Gi}}}}
  ask: pvc/data
  expect: [volume single, ReadWriteOnce]
retained-volume-keeps-its-old-claim:
  objects:
    - apiVersion: v1
      kind: PersistentVolume
      metadata: {name: retained}
      spec: {storageClassName: b, capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}, claimRef: {namespace: retained-volume-keeps-its-old-claim, name: data, uid: deleted}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: b, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  ask: pvc/data
  expect: [volume retained, claimRef]

# Scheduling and Jobs
toleration-for-a-node-selector:
  pod: {nodeSelector: {disk: ssd}, tolerations: [{key: disk, value: ssd}]}
  expect: [disk=ssd]
more-replicas-than-anti-affinity-allows:
  pod: {affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: app}}}]}}}
  container: {}
  then: [rollout, restart, deployment/app]
  expect: [pod anti-affinity]
cron-job-runs-pile-up:
  note: true
  objects:
    - apiVersion: batch/v1
      kind: CronJob
      metadata: {name: sweep}
      spec:
        schedule: "* * * * *"
        jobTemplate: {spec: {template: {spec: {restartPolicy: Never, terminationGracePeriodSeconds: 0, containers: [{name: c, image: "busybox:1.36", command: [sleep, "900"]}]}}}}
  ask: cronjob/sweep
  expect: [concurrencyPolicy]
