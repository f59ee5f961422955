# Everyday mistakes from public questions and troubleshooting guides, for tests/privileged/why_mistakes.rs.
#
# Each gets a namespace of its name. `container`, `pod` and `spec` are merged into the workload `app`, which sleeps, and is a Deployment
# unless it has a `kind`. `backend` adds the Deployment `db`, which listens on 8080, and the Service `db` on port 80. The script `then`
# runs once `app` is available. `pintle why ASK` must report a problem, or with `note` exit with 0, and print every text of `expect`.
#
# `repair` then follows the first step; tests/privileged/why_advice.rs describes it. Its `recreate` replaces the last of the `objects`.
# The `quick` mistakes are also part of the default run.

# Names and connections
host-in-another-namespace:
  note: true
  backend: true
  container: {env: [{name: DB_HOST, value: orders}]}
  objects:
    - {apiVersion: v1, kind: Service, metadata: {name: orders, namespace: default}, spec: {type: ExternalName, externalName: db.host-in-another-namespace.svc.cluster.local}}
  expect: [orders.default]
  repair:
    step: Use the name of a Service that exists
    edit: kubectl set env deployment/app DB_HOST=orders.default
    works: reach '$DB_HOST'
host-with-a-typo:
  note: true
  backend: true
  container: {env: [{name: API_URL, value: "http://bd/v1"}]}
  expect: [no Service bd]
  repair:
    step: or correct the name
    edit: kubectl set env deployment/app API_URL=http://db
    works: reach '$API_URL'
client-uses-the-target-port:
  note: true
  backend: true
  container: {envFrom: [{configMapRef: {name: settings}}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {DB_HOST: db, DB_PORT: "8080"}}]
  expect: [WrongPort, "8080"]
  repair:
    step: Connect to a port of the Service
    edit: kubectl set env deployment/app DB_PORT=80
    works: reach '$DB_HOST:$DB_PORT'
localhost-for-another-pod:
  note: true
  backend: true
  container: {env: [{name: DB_URL, value: "http://localhost:8080"}], command: [sh, -c, "while :; do wget -qO- $DB_URL; sleep 5; done"]}
  expect: [localhost is the pod itself]
  repair:
    step: use the name of its Service
    edit: kubectl set env deployment/app DB_URL=http://db
    works: reach '$DB_URL'
host-network-without-cluster-dns:
  note: true
  backend: true
  pod: {hostNetwork: true}
  container: {env: [{name: DB_URL, value: "http://db"}]}
  expect: [ClusterFirstWithHostNet]
  repair:
    step: Set dnsPolicy
    edit: "pod 'dnsPolicy: ClusterFirstWithHostNet'"
    works: reach '$DB_URL'
compose-name-in-a-secret:
  note: true
  backend: true
  container: {envFrom: [{secretRef: {name: login}}], command: [sh, -c, "while :; do wget -qO- $URL; sleep 5; done"]}
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: login}, stringData: {URL: "http://user:never-shown@mongo:27017"}}]
  expect: [no Service mongo]
  repair:
    step: Create the Service
    edit: kubectl expose deployment/db --name=mongo --port=27017 --target-port=8080
    works: reach '$URL'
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
  repair:
    step: add an egress rule
    edit: "kubectl patch networkpolicy/outbound -p 'spec: {egress: [{ports: [{port: 8080}, {port: 53, protocol: UDP}]}]}'"
    works: reach db
    corrects: networkpolicies/outbound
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
  repair:
    step: Add a rule for this peer and port
    edit: "kubectl patch networkpolicy/inbound -p 'spec: {ingress: [{from: [{podSelector: {matchLabels: {app: app}}}]}]}'"
    works: reach db
    corrects: networkpolicies/inbound
udp-service-for-a-tcp-server:
  backend: true
  container: {}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: db}, ports: [{port: 8080, protocol: UDP}]}}]
  ask: service/web
  expect: [listens on that port with TCP]
  repair:
    step: Set the port's protocol to TCP
    edit: "kubectl patch service/web --type=merge -p 'spec: {ports: [{port: 8080, protocol: TCP}]}'"
    works: reach web:8080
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
  repair:
    step: Correct spec.selector
    edit: "kubectl patch service/peers -p 'spec: {selector: {app: peers}}'"
    works: kubectl exec peers-0 -- nslookup -type=a "peers-1.peers.$NAMESPACE.svc.cluster.local"

# Settings
variable-from-a-changed-config-map:
  note: true
  container: {envFrom: [{configMapRef: {name: settings}}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {LEVEL: info}}]
  # Times in the API are whole seconds.
  then: "sleep 2; kubectl patch configmap/settings -p 'data: {LEVEL: debug}'"
  expect: [ConfigMap settings, rollout restart]
  repair:
    step: restart the pods
    works: run 'test $LEVEL = debug'
sub-path-of-a-changed-config-map:
  note: true
  pod: {volumes: [{name: v, configMap: {name: settings}}]}
  container: {volumeMounts: [{name: v, mountPath: /etc/app.conf, subPath: app.conf}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {app.conf: a}}]
  then: "sleep 2; kubectl patch configmap/settings -p 'data: {app.conf: b}'"
  expect: [subPath, rollout restart]
  repair:
    step: restart the pods
    works: run 'grep b /etc/app.conf'
sub-path-is-not-a-key:
  note: true
  pod: {volumes: [{name: v, configMap: {name: settings}}]}
  container: {volumeMounts: [{name: v, mountPath: /etc/app.yaml, subPath: app.yaml}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {app.yml: a}}]
  expect: [no key app.yaml, app.yml]
  repair:
    step: Set subPath to one of the keys
    edit: "container 'volumeMounts: [{mountPath: /etc/app.yaml, subPath: app.yml}]'"
    works: run 'grep a /etc/app.yaml'
variable-defined-too-late:
  note: true
  container: {env: [{name: GREETING, value: "hello $(NAME)"}, {name: NAME, value: world}]}
  expect: [$(NAME)]
  repair:
    step: Move NAME before GREETING
    edit: "kubectl patch deployment/app --type=json -p '[{\"op\": \"move\", \"from\": \"/spec/template/spec/containers/0/env/1\", \"path\": \"/spec/template/spec/containers/0/env/0\"}]'"
    works: run 'test "$GREETING" = "hello world"'
shell-syntax-in-arguments:
  container: {env: [{name: SECONDS_TO_WAIT, value: "900"}], command: [sleep, $SECONDS_TO_WAIT]}
  expect: [$(SECONDS_TO_WAIT)]
  repair:
    step: Write $(SECONDS_TO_WAIT)
    edit: "container 'command: [sleep, $(SECONDS_TO_WAIT)]'"
    works: run 'pidof sleep'
service-link-shadows-a-variable:
  container: {command: [sh, -c, 'test -n "$REDIS_PORT" && echo "invalid port: $REDIS_PORT" && exit 1; exec sleep 9000']}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: redis}, spec: {ports: [{port: 6379}]}}]
  expect: [enableServiceLinks]
  repair:
    step: enableServiceLinks
    edit: "pod 'enableServiceLinks: false'"
    works: run 'pidof sleep'
password-ends-with-a-newline:
  note: true
  container:
    envFrom: [{secretRef: {name: login}}]
    command: [sh, -c, 'while :; do test "$PASSWORD" = pw || echo "FATAL: password authentication failed for user app"; sleep 5; done']
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: login}, data: {PASSWORD: cHcK}}]
  expect: [ends with a newline]
  repair:
    step: Correct the Secret, and restart the pod
    edit: "kubectl patch secret/login -p 'stringData: {PASSWORD: pw}'; kubectl rollout restart deployment/app"
    works: run 'test "$PASSWORD" = pw'
secret-in-another-namespace:
  container: {envFrom: [{secretRef: {name: elsewhere}}]}
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: elsewhere, namespace: default}}]
  expect: [Secret elsewhere does not exist, in namespace secret-in-another-namespace]
  repair:
    step: Create it
    edit: kubectl create secret generic elsewhere
service-account-lacks-a-permission:
  note: true
  container:
    command:
      - sh
      - -c
      - 'while :; do echo "pods is forbidden: User \"system:serviceaccount:service-account-lacks-a-permission:default\" cannot list resource \"pods\" in API group \"\" in the namespace \"service-account-lacks-a-permission\""; sleep 5; done'
  expect: [create role, --verb=list]
  repair:
    step: create a role and bind it
    edit: |
      # The container only imitates a client, so its error has to be ended too.
      step 1; container 'command: [sleep, infinity]'
    works: kubectl auth can-i list pods --as="system:serviceaccount:$NAMESPACE:default"

# Commands and files
command-in-one-string:
  container: {command: [sleep 900]}
  expect: [separate items]
  repair:
    step: separate items
    edit: "container 'command: [sleep, \"900\"]'"
script-is-not-executable:
  pod: {volumes: [{name: v, configMap: {name: scripts}}]}
  container: {command: [/scripts/run.sh], volumeMounts: [{name: v, mountPath: /scripts}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: scripts}, data: {run.sh: "#!/bin/sh\nsleep 900\n"}}]
  expect: [defaultMode]
  repair:
    step: Set defaultMode
    edit: "pod 'volumes: [{name: v, configMap: {defaultMode: 0755}}]'"
    works: run 'pidof sleep'
mount-hides-the-program:
  pod: {volumes: [{name: v, emptyDir: {}}]}
  container: {command: [/bin/sleep, "900"], volumeMounts: [{name: v, mountPath: /bin}]}
  expect: [hides the image's files]
  repair:
    step: Mount it elsewhere
    edit: "container 'volumeMounts: [{mountPath: /bin, $patch: delete}, {name: v, mountPath: /data}]'"
read-only-root-without-tmp:
  container: {securityContext: {readOnlyRootFilesystem: true}, command: [sh, -c, "touch /tmp/pid && sleep 900"]}
  expect: [readOnlyRootFilesystem]
  repair:
    step: Mount an emptyDir
    edit: "pod 'volumes: [{name: tmp, emptyDir: {}}], containers: [{name: c, volumeMounts: [{name: tmp, mountPath: /tmp}]}]'"
    works: run 'test -e /tmp/pid'
two-containers-on-one-port:
  pod: {initContainers: [{name: first, image: "busybox:1.36", restartPolicy: Always, command: [httpd, -f]}]}
  container: {command: [sh, -c, "sleep 1; exec httpd -f"]}
  expect: [share their ports]
  repair:
    step: a port of its own
    edit: "container 'command: [httpd, -f, -p, \"81\", -h, /etc]'"
    works: reach localhost:81

# Volumes
claim-is-larger-than-its-volume:
  objects:
    - {apiVersion: v1, kind: PersistentVolume, metadata: {name: small}, spec: {storageClassName: a, capacity: {storage: 1G}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: a, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  ask: pvc/data
  expect: [volume small, 1G]
  repair:
    step: To get volume small
    edit: "recreate 'spec: {resources: {requests: {storage: 1G}}}'"
    works: has pvc/data .status.phase Bound
claim-has-another-access-mode:
  objects:
    - {apiVersion: v1, kind: PersistentVolume, metadata: {name: single}, spec: {capacity: {storage: 2Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: "", accessModes: [ReadWriteMany], resources: {requests: {storage: 2Gi}}}}
  ask: pvc/data
  expect: [volume single, ReadWriteOnce]
  repair:
    step: To get volume single
    edit: "recreate 'spec: {accessModes: [ReadWriteOnce]}'"
    works: has pvc/data .status.phase Bound
retained-volume-keeps-its-old-claim:
  objects:
    - apiVersion: v1
      kind: PersistentVolume
      metadata: {name: retained}
      spec: {storageClassName: b, capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}, claimRef: {namespace: retained-volume-keeps-its-old-claim, name: data, uid: deleted}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {storageClassName: b, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  ask: pvc/data
  expect: [volume retained, claimRef]
  repair:
    step: release the volume
    works: has pvc/data .spec.volumeName retained

# Scheduling and Jobs
toleration-for-a-node-selector:
  pod: {nodeSelector: {disk: ssd}, tolerations: [{key: disk, value: ssd}]}
  expect: [disk=ssd]
  repair:
    step: Correct the nodeSelector
    edit: "pod 'nodeSelector: null'"
more-replicas-than-anti-affinity-allows:
  pod: {affinity: {podAntiAffinity: {requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: app}}}]}}}
  container: {}
  quick: true
  then: kubectl rollout restart deployment/app
  expect: [pod anti-affinity, maxSurge]
  repair:
    step: Let the rollout stop an old pod first
cron-job-runs-pile-up:
  note: true
  objects:
    - apiVersion: batch/v1
      kind: CronJob
      metadata: {name: sweep}
      spec:
        schedule: "@every 10s"
        jobTemplate: {spec: {template: {spec: {restartPolicy: Never, terminationGracePeriodSeconds: 0, containers: [{name: c, image: "busybox:1.36", command: [sleep, "900"]}]}}}}
  ask: cronjob/sweep
  expect: [concurrencyPolicy]
  repair:
    step: Set concurrencyPolicy
    edit: |
      kubectl patch cronjob/sweep -p 'spec: {concurrencyPolicy: Forbid, jobTemplate: {spec: {activeDeadlineSeconds: 600}}}'
      kubectl delete jobs --all
    works: test "$(kubectl get jobs -o name | wc -l)" = 1
    remains: RunsSkipped

# From questions in public issue trackers and on the web, chosen without a look at the answers of `pintle why`
rollout-exceeds-the-quota:
  container: {}
  objects: [{apiVersion: v1, kind: ResourceQuota, metadata: {name: one}, spec: {hard: {pods: "1"}}}]
  then: kubectl rollout restart deployment/app
  expect: [ResourceQuota one, maxSurge]
  repair:
    step: Let the rollout stop an old pod first
old-pod-holds-the-memory:
  container: {}
  then: |
    memory=$(kubectl get nodes -o 'jsonpath={.items[0].status.allocatable.memory}')
    container "resources: {requests: {memory: $((${memory%%[KMG]i} * 6 / 10))${memory##*[0-9]}}}"
    rolled_out 2m
    kubectl rollout restart deployment/app
  expect: [insufficient memory, maxSurge]
  repair:
    step: Let the rollout stop an old pod first
daemon-set-surges-onto-its-host-port:
  kind: DaemonSet
  spec: {updateStrategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}}
  container: {ports: [{containerPort: 80, hostPort: 8091}]}
  then: kubectl rollout restart daemonset/app
  expect: [host port 8091, maxSurge]
  repair:
    step: Let the rollout stop an old pod first
stateful-set-keeps-its-broken-pod:
  kind: StatefulSet
  container: {}
  then: |
    kubectl set image statefulset/app c=127.0.0.1:1/app:2
    for _ in $(seq 60); do kubectl get pod app-0 -o yaml | grep -qE 'ErrImagePull|ImagePullBackOff' && break; sleep 2; done
    kubectl set image statefulset/app c=busybox:1.36
  expect: [of an earlier revision]
  repair:
    step: delete the pod
memory-in-millibytes:
  container: {resources: {limits: {memory: 200m}}}
  expect: [thousandths of a byte]
  repair:
    step: Write 200Mi
    edit: "container 'resources: {limits: {memory: 200Mi}}'"
endpoints-port-has-no-name:
  backend: true
  container: {}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: legacy}, spec: {ports: [{name: http, port: 80}]}}]
  then: |
    kubectl rollout status deployment/db
    ip=$(kubectl get pod -l app=db -o 'jsonpath={.items[0].status.podIP}')
    create "{apiVersion: v1, kind: Endpoints, metadata: {name: legacy}, subsets: [{addresses: [{ip: $ip}], ports: [{port: 8080}]}]}"
  ask: service/legacy
  quick: true
  expect: [TCP named http, TCP without a name]
  repair:
    step: Give the endpoints a port with the name
    edit: "kubectl patch endpoints/legacy --type=json -p '[{\"op\": \"add\", \"path\": \"/subsets/0/ports/0/name\", \"value\": \"http\"}]'"
    works: reach legacy
second-port-names-no-container-port:
  container: {command: [sh, -c, "httpd -p 9090 -h /etc; exec httpd -f -p 8080 -h /etc"], ports: [{name: http, containerPort: 8080}, {name: metrics, containerPort: 9090}]}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: app}, spec: {selector: {app: app}, ports: [{name: http, port: 80, targetPort: http}, {name: metrics, port: 9090, targetPort: metric}]}}]
  ask: service/app
  expect: [no TCP port of that name]
  repair:
    step: Set targetPort
    edit: "kubectl patch service/app -p 'spec: {ports: [{port: 9090, targetPort: metrics}]}'"
    works: reach app:9090
probe-names-no-port:
  container: {command: [httpd, -f, -p, "8080", -h, /etc], ports: [{containerPort: 8080}], readinessProbe: {httpGet: {path: /hostname, port: http}, periodSeconds: 1}}
  expect: [has no port named http]
  repair:
    step: the name http
    edit: "container 'ports: [{containerPort: 8080, name: http}]'"
probe-host-is-localhost:
  container: {command: [httpd, -f, -p, "8080", -h, /etc], readinessProbe: {httpGet: {host: 127.0.0.1, path: /hostname, port: 8080}, periodSeconds: 1}}
  expect: [is the node and not the pod]
  repair:
    step: Remove host
    edit: "container 'readinessProbe: {httpGet: {host: null}}'"
image-runs-as-root:
  pod: {securityContext: {runAsNonRoot: true}}
  expect: [image will run as root]
  repair:
    step: Set securityContext.runAsUser
    edit: "pod 'securityContext: {runAsUser: 1000}'"
quota-needs-limits:
  container: {}
  objects: [{apiVersion: v1, kind: ResourceQuota, metadata: {name: large}, spec: {hard: {limits.cpu: "2", limits.memory: 1Gi}}}]
  expect: [must specify limits.cpu]
  repair:
    step: Set those requests and limits
    edit: "container 'resources: {limits: {cpu: 20m, memory: 32Mi}}'"
request-exceeds-the-default-limit:
  container: {resources: {requests: {cpu: 20m}}}
  objects: [{apiVersion: v1, kind: LimitRange, metadata: {name: defaults}, spec: {limits: [{type: Container, default: {cpu: 10m}, max: {cpu: "1"}}]}}]
  expect: [LimitRange defaults gives it 10m]
  repair:
    step: Set resources.limits.cpu of container c to 20m
    edit: "container 'resources: {limits: {cpu: 20m}}'"
claim-gets-the-default-class:
  pod: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
  container: {volumeMounts: [{name: v, mountPath: /data}]}
  objects:
    - {apiVersion: v1, kind: PersistentVolume, metadata: {name: prepared, labels: {disk: prepared}}, spec: {capacity: {storage: 1Gi}, accessModes: [ReadWriteOnce], hostPath: {path: HOST_DIRECTORY}}}
    - {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {selector: {matchLabels: {disk: prepared}}, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
  expect: ["near miss: volume prepared"]
  repair:
    step: To get volume prepared
    edit: "recreate 'spec: {storageClassName: \"\"}'"
    works: run 'grep kept /data/rows'
config-map-mounted-on-a-file:
  pod: {volumes: [{name: v, configMap: {name: settings}}]}
  container: {volumeMounts: [{name: v, mountPath: /etc/group}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}, data: {group: "root:x:0:\n"}}]
  expect: [/etc/group is a file of the image]
  repair:
    step: subPath
    edit: "container 'volumeMounts: [{mountPath: /etc/group, subPath: group}]'"
secret-is-unreadable:
  pod: {securityContext: {runAsUser: 1000, runAsGroup: 1000}, volumes: [{name: v, secret: {secretName: tls, defaultMode: 416}}]}
  container: {command: [sh, -c, "cat /tls/key >/dev/null && exec sleep 9000"], volumeMounts: [{name: v, mountPath: /tls}]}
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: tls}, stringData: {key: never-shown}}]
  expect: [may not own its volume]
  repair:
    step: Set securityContext.fsGroup
    edit: "pod 'securityContext: {fsGroup: 1000}'"
    works: run 'test -r /tls/key'
selector-matches-another-workload:
  backend: true
  container: {}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: shop}, spec: {selector: {release: shop}, ports: [{port: 80, targetPort: 8080}]}}]
  ask: service/shop
  expect: [selects pods of several controllers]
  repair:
    step: add a label to the selector
    edit: "kubectl patch service/shop -p 'spec: {selector: {app: db}}'"
    works: for _ in 1 2 3 4; do reach shop; done
imported-image-is-always-pulled:
  container: {imagePullPolicy: Always}
  expect: [has an image of this name]
  repair:
    step: set imagePullPolicy
    edit: "container 'imagePullPolicy: IfNotPresent'"
liveness-probe-kills-a-slow-start:
  container: {command: [sh, -c, "sleep 8; exec httpd -f -p 8080"], livenessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}, readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}}
  expect: [fails its liveness probe]
  repair:
    step: add a startupProbe
    edit: "container 'startupProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 60}'"
ingress-names-the-target-port:
  backend: true
  objects: [{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: shop}, spec: {defaultBackend: {service: {name: db, port: {number: 8080}}}}}]
  ask: ingress/shop
  expect: [has no port 8080]
  repair:
    step: Name a TCP port of the Service
    edit: "kubectl patch ingress/shop -p 'spec: {defaultBackend: {service: {port: {number: 80}}}}'"
    remains: NoAddress
post-start-hook-fails:
  container: {lifecycle: {postStart: {exec: {command: [sh, -c, "echo unknown flag >&2; exit 1"]}}}}
  expect: [postStart hook fails, unknown flag]
  repair:
    step: Correct lifecycle.postStart
    edit: "container 'lifecycle: {postStart: {exec: {command: [\"true\"]}}}'"

# What the next restart would lose
claim-of-a-running-pod-is-deleted:
  pod: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
  container: {volumeMounts: [{name: v, mountPath: /data}]}
  objects: [{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}}]
  then: run 'echo kept >/data/rows'; kubectl delete pvc/data --wait=false
  note: true
  quick: true
  expect: [claim data is being deleted]
  repair:
    step: retain the volume
    edit: |
      step 1
      volume=$(kubectl get pvc/data -o 'jsonpath={.spec.volumeName}')
      kubectl scale deployment/app --replicas=0
      recreate "spec: {volumeName: $volume}"
      step 3
      kubectl scale deployment/app --replicas=1
    works: run 'grep kept /data/rows'
config-map-of-a-running-pod-is-deleted:
  container: {envFrom: [{configMapRef: {name: settings}}]}
  objects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}]
  then: kubectl delete configmap/settings
  note: true
  expect: [ConfigMap settings does not exist, cannot start again]
  repair:
    step: Create it
    edit: kubectl create configmap settings; kubectl rollout restart deployment/app
secret-of-a-running-pod-is-deleted:
  container: {envFrom: [{secretRef: {name: login}}]}
  objects: [{apiVersion: v1, kind: Secret, metadata: {name: login}}]
  then: kubectl delete secret/login
  note: true
  expect: [Secret login does not exist, cannot start again]
  repair:
    step: Create it
    edit: kubectl create secret generic login; kubectl rollout restart deployment/app
account-of-a-running-pod-is-deleted:
  pod: {serviceAccountName: app}
  objects: [{apiVersion: v1, kind: ServiceAccount, metadata: {name: app}}]
  then: kubectl delete serviceaccount/app
  note: true
  expect: [ServiceAccount app does not exist, cannot start again]
  repair:
    step: Create it
    edit: kubectl create serviceaccount app; kubectl rollout restart deployment/app

# Steps that have a more costly alternative
old-pod-holds-the-claim:
  pod: {volumes: [{name: v, persistentVolumeClaim: {claimName: data}}]}
  container: {volumeMounts: [{name: v, mountPath: /data}]}
  objects: [{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {accessModes: [ReadWriteOncePod], resources: {requests: {storage: 10Mi}}}}]
  then: run 'echo kept >/data/rows'; kubectl rollout restart deployment/app
  expect: [ReadWriteOncePod, maxSurge]
  repair:
    step: Let the rollout stop an old pod first
    works: run 'grep kept /data/rows'
load-balancer-has-no-addresses:
  backend: true
  container: {}
  objects: [{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {type: LoadBalancer, selector: {app: db}, ports: [{port: 80, targetPort: 8080}]}}]
  ask: service/web
  expect: ["warning: everyone who may create a Service"]
  repair:
    step: loadBalancerRanges
    edit: "kubectl patch clusterconfig/cluster --type=merge -p 'spec: {loadBalancerRanges: [198.18.0.240/32]}'"
    works: reach 198.18.0.240
