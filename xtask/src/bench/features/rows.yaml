# The rows of `cargo xtask bench features`. table.rs describes the fields and steps, and prelude.sh the scripts' functions.
#
# A row does one operation for each of N objects, so that a cost which follows the number of other objects shows as growth.
shared:
- &sleeper {name: main, image: 'busybox:1.36', command: [sleep, '99999']}
- &sleeping {terminationGracePeriodSeconds: 0, containers: [*sleeper]}
# No scheduler takes such a pod, so a row can have more of them than a node runs.
- &pending {schedulerName: none, containers: [*sleeper]}
- &ready {status: {conditions: [{type: Ready, status: 'True'}]}}
- &pod {create: {apiVersion: v1, kind: Pod, metadata: {name: main, labels: {app: main}}, spec: *sleeping}}
- &podIsReady {await: [$CORE/pods, 1, *ready]}
- &pendingPod {create: {apiVersion: v1, kind: Pod, metadata: {name: p$I, labels: {app: p$I, tier: all}}, spec: *pending}}
- &configMap {create: {apiVersion: v1, kind: ConfigMap, metadata: {name: c$I}, data: {key: value-$I}}}
- &deployment {create: {apiVersion: apps/v1, kind: Deployment, metadata: {name: d$I}, spec: {
    selector: {matchLabels: {app: d$I}}, template: {metadata: {labels: {app: d$I}}, spec: *sleeping}}}}
- &deploymentsAreReady {await: [$APPS/deployments, $N, {status: {readyReplicas: 1}}]}
- &service {create: {apiVersion: v1, kind: Service, metadata: {name: s$I}, spec: {selector: {app: main}, ports: [{port: 80}]}}}
- &loadBalancer {create: {apiVersion: v1, kind: Service, metadata: {name: s$I}, spec: {type: LoadBalancer, ports: [{port: 80}]}}}
- &claimSpec {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
- &claim {create: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data}, spec: {
    accessModes: [ReadWriteOnce], resources: {requests: {storage: 8Gi}}}}}
# On SIGTERM it rewrites one file of each directory. The times of `stopped` and `started` enclose its downtime.
- &database {create: {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {selector: {matchLabels: {app: db}}, template: {
    metadata: {labels: {app: db}}, spec: {volumes: [{name: data, persistentVolumeClaim: {claimName: data}}], containers: [{
      name: main, image: 'busybox:1.36', volumeMounts: [{name: data, mountPath: /data}], workingDir: /data, command: [sh, -c,
        'trap ''rm started; touch stopped; for f in */00; do head -c $(wc -c <$f) /dev/urandom 1<>$f; done; exit'' TERM; touch started; sleep 99999 & wait']}]}}}}}
- &bgp
  - create: {apiVersion: config.pintle.io/v1alpha1, kind: BGPNeighbor, metadata: {name: $NS}, spec: {address: 198.18.0.254, peerASN: 64512, localASN: 64513}}
  - each: [*loadBalancer]
  - sh: retry routes 198.18.0.1 $N; retry routes 198.18.0.2 $N
  - measure: {name: drain until the routes are gone, seconds: {limit: 1}, steps: [sh: kubectl drain node2; retry routes 198.18.0.2 0]}
  - measure: {name: uncordon until they are back, steps: [sh: kubectl uncordon node2; retry routes 198.18.0.2 $N]}

rows:
# The API

- name: config-maps
  size: 100
  unit: objects
  stock: both
  steps:
  - measure: {name: create, steps: [each: [*configMap]]}
  - measure: {name: apply, steps: [each: [apply: [$CORE/configmaps/c$I, {apiVersion: v1, kind: ConfigMap, data: {more: value}}]]]}
  - measure: {name: delete the collection, steps: [delete: $CORE/configmaps]}

- name: secrets
  size: 200
  unit: objects
  steps:
  - measure: {name: create, steps: [each: [create: {apiVersion: v1, kind: Secret, metadata: {name: s$I}, stringData: {key: value-$I}}]]}
  - measure: {name: rotate the key, steps: [sh: pintle secrets rotate]}

- name: lists
  size: 300
  unit: pods
  stock: usual
  steps:
  - each:
    - *pendingPod
    - create: {apiVersion: v1, kind: Event, metadata: {name: e$I}, reason: Tested, involvedObject: {kind: Pod, namespace: $NS, name: p$I}}
  - measure: {name: by label, steps: [each: [get: ['$CORE/pods?labelSelector=app%3Dp$I', {items: [metadata: {name: p$I}]}]]]}
  - measure: {name: by name, steps: [each: [get: ['$CORE/pods?fieldSelector=metadata.name%3Dp$I', {items: [metadata: {name: p$I}]}]]]}
  - measure: {name: Events of one pod, steps: [each: [get: ['$CORE/events?fieldSelector=involvedObject.name%3Dp$I,involvedObject.namespace%3D$NS', {items: [metadata: {name: e$I}]}]]]}
  # With smaller pages, kubectl's own rate limit would take most of the time.
  - measure: {name: table in pages, steps: [sh: k get pods --chunk-size 250 --no-headers | wc -l | is $N]}

- name: bindings
  size: 200
  unit: bindings
  stock: usual
  steps:
  - measure: {name: create, steps: [each: [create: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRoleBinding, metadata: {name: $NS-$I},
      roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}, subjects: [{kind: User, name: user-$I}]}]]}
  - measure: {name: review access, steps: [each: [post: [/apis/authorization.k8s.io/v1/subjectaccessreviews,
      {spec: {user: user-$I, resourceAttributes: {verb: list, resource: pods}}}, {status: {allowed: true}}]]]}
  - measure: {name: delete, steps: [each: [delete: /apis/rbac.authorization.k8s.io/v1/clusterrolebindings/$NS-$I]]}

- name: aggregated-roles
  size: 50
  unit: roles
  stock: usual
  steps:
  - measure:
      name: add to view
      steps:
      - each: [create: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, rules: [{apiGroups: [example.com], resources: [things$I], verbs: [get]}],
          metadata: {name: $NS-$I, labels: &toView {rbac.authorization.k8s.io/aggregate-to-view: 'true'}}}]
      - create: {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: $NS, labels: *toView}, rules: [{apiGroups: [example.com], resources: [last], verbs: [get]}]}
      - await: ['/apis/rbac.authorization.k8s.io/v1/clusterroles?fieldSelector=metadata.name%3Dadmin', 1, {rules: [resources: [last]]}]

- name: tokens
  size: 100
  unit: accounts
  stock: usual
  steps:
  - each: [create: {apiVersion: v1, kind: ServiceAccount, metadata: {name: a$I}}]
  - measure: {name: issue, steps: [each: [post: [$CORE/serviceaccounts/a$I/token, {spec: {}}, {status: {token: {}}}]]]}

- name: quota
  size: 100
  unit: pods
  stock: usual
  steps:
  - create: {apiVersion: v1, kind: LimitRange, metadata: {name: defaults}, spec: {limits: [{type: Container, default: {cpu: 10m}}]}}
  - create: {apiVersion: v1, kind: ResourceQuota, metadata: {name: quota}, spec: {hard: {pods: $N, limits.cpu: '1000'}}}
  - await: [$CORE/resourcequotas, 1, {status: {used: {pods: '0'}}}]
  - measure: {name: create, steps: [inTurn: [*pendingPod]]}
  - measure: {name: delete, steps: [each: [delete: $CORE/pods/p$I], await: [$CORE/resourcequotas, 1, {status: {used: {pods: '0'}}}]]}

- name: admission-policies
  size: 20
  unit: policies
  stock: usual
  steps:
  - measure:
      name: install
      steps:
      - each:
        - create: {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: $NS-$I}, spec: {
            matchConstraints: {namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: $NS}}, resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]},
            validations: [expression: '!has(object.data) || object.data.all(key, key != "banned-$I")']}}
        - create: {apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: $NS-$I}, spec: {policyName: $NS-$I, validationActions: [Deny]}}
      - await: [/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies, $N, {status: {observedGeneration: 1}}]
  - sh: retry exits 1 k create configmap banned --dry-run=server --from-literal banned-$((N - 1))=
  - measure: {name: 100 writes, steps: [sh: "seq 100 | jq '{apiVersion: \"v1\", kind: \"ConfigMap\", metadata: {name: tostring}, data: {key: tostring}}' | k create --validate=false -f -"]}

- name: definitions
  size: 20
  unit: CRDs
  stock: usual
  steps:
  - measure:
      name: install
      steps:
      - each: [create: {apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: things.g$I.$NS.example}, spec: {
          group: g$I.$NS.example, scope: Namespaced, names: {plural: things, kind: Thing}, versions: &versions [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {
            type: object, properties: {spec: {type: object, properties: {host: {type: string, maxLength: 63}, port: {type: integer, default: 80}},
              x-kubernetes-validations: [rule: 'self.host.matches("^[a-z0-9-]+$") && self.port < 65536']}}}}}]}}]
      - await: [/apis/apiextensions.k8s.io/v1/customresourcedefinitions, $N, {status: {conditions: [{type: Established, status: 'True'}]}}]
  - measure: {name: create one of each, steps: [each: [create: {apiVersion: g$I.$NS.example/v1, kind: Thing, metadata: {name: thing}, spec: {host: h$I}}]]}
  - measure: {name: delete, steps: [each: [delete: /apis/apiextensions.k8s.io/v1/customresourcedefinitions/things.g$I.$NS.example],
      awaitEmpty: /apis/apiextensions.k8s.io/v1/customresourcedefinitions]}

# Controllers

- name: deployments
  size: 30
  unit: Deployments
  stock: usual
  steps:
  - measure:
      name: create
      steps:
      - each: [create: {apiVersion: apps/v1, kind: Deployment, metadata: {name: d$I}, spec: {
          strategy: {type: Recreate}, selector: {matchLabels: {app: d$I}}, template: {metadata: {labels: {app: d$I}}, spec: *pending}}}]
      - await: [$CORE/pods, $N, {}]
  - measure: {name: update, steps: [each: [patch: [$APPS/deployments/d$I, {spec: {template: {metadata: {labels: {version: next}}}}}]],
      await: [$CORE/pods, $N, {metadata: {labels: {version: next}}}]]}
  - measure: {name: collect their pods, steps: [each: [delete: $APPS/deployments/d$I], awaitEmpty: $CORE/pods]}

- name: stateful-set
  size: 50
  unit: pods
  stock: usual
  steps:
  - measure:
      name: scale up with claims
      steps:
      - create: {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: db}, spec: {replicas: $N, podManagementPolicy: Parallel, selector: {matchLabels: {app: db}},
          template: {metadata: {labels: {app: db}}, spec: *pending}, volumeClaimTemplates: [{metadata: {name: data}, spec: *claimSpec}]}}
      - await: [$CORE/pods, $N, {}]
  - measure: {name: delete in the foreground, steps: [delete: '$APPS/statefulsets/db?propagationPolicy=Foreground', awaitEmpty: $APPS/statefulsets]}

- name: cron-jobs
  size: 50
  unit: CronJobs
  stock: usual
  steps:
  - each:
    - create: {apiVersion: batch/v1, kind: CronJob, metadata: {name: c$I}, spec: {schedule: '@yearly', suspend: true,
        jobTemplate: {spec: {template: {spec: {<<: *pending, restartPolicy: Never}}}}}}
    # With a missed schedule they fire when they are resumed, so the row need not wait for a full minute.
    - patch: [/apis/batch/v1/namespaces/$NS/cronjobs/c$I/status, {status: {lastScheduleTime: '2025-06-01T00:00:00Z'}}]
  - measure: {name: fire together, steps: [each: [patch: [/apis/batch/v1/namespaces/$NS/cronjobs/c$I, {spec: {suspend: false}}]], await: [$CORE/pods, $N, {}]]}

- name: budgets
  size: 50
  unit: budgets
  stock: usual
  steps:
  - each: [*pendingPod]
  - measure:
      name: create
      steps:
      - each: [create: {apiVersion: policy/v1, kind: PodDisruptionBudget, metadata: {name: b$I}, spec: {minAvailable: 0, selector: {matchLabels: {app: p$I}}}}]
      - await: [/apis/policy/v1/namespaces/$NS/poddisruptionbudgets, $N, {status: {expectedPods: 1}}]
  - measure: {name: evict, steps: [each: [post: [$CORE/pods/p$I/eviction, {apiVersion: policy/v1, kind: Eviction, metadata: {name: p$I}}, {}]], awaitEmpty: $CORE/pods]}

- name: namespaces
  size: 20
  unit: namespaces
  steps:
  - measure: {name: create, steps: [each: [create: {apiVersion: v1, kind: Namespace, metadata: {name: $NS-$I, labels: {row: $NS}}}]]}
  - measure: {name: delete, steps: [each: [delete: /api/v1/namespaces/$NS-$I], awaitEmpty: '/api/v1/namespaces?labelSelector=row']}

- name: add-ons
  size: 100
  unit: objects
  steps:
  - sh: "seq $N | jq -r --arg ns $NS '\"---\", ({apiVersion: \"v1\", kind: \"ConfigMap\", metadata: {name: tostring, namespace: $ns}, data: {key: \"added\"}} | tojson)' >maps.yaml"
  - measure: {name: apply a file, steps: [sh: install -D -m 600 maps.yaml $SERVER/data/addons/maps.yaml, await: [$CORE/configmaps, $N, {data: {key: added}}]]}

# Pods

- name: exec
  size: 20
  unit: MiB
  stock: both
  steps:
  - *pod
  - *podIsReady
  - measure: {name: output, peer: &half {target: 0.5}, steps: [sh: 'k exec main -- dd if=/dev/zero bs=1M count=$N | wc -c | is $((N << 20))']}

# Without the stock cluster, on which the command's input ends within the first MiB.
- name: exec-input
  size: 20
  unit: MiB
  steps:
  - *pod
  - *podIsReady
  - measure: {name: input, steps: [sh: 'head -c ${N}M /dev/zero | k exec -i main -- dd of=/dev/null bs=1M iflag=fullblock 2>&1 | grep "^$N+0 records in"']}

- name: exec-sessions
  size: 3
  unit: sessions
  stock: both
  steps:
  - *pod
  - *podIsReady
  - measure: {name: one command each, peer: *half, steps: [inTurn: [sh: k exec main -- echo $I | is $I]]}

- name: port-forward
  size: 20
  unit: MiB
  stock: both
  steps:
  - create: {apiVersion: v1, kind: Pod, metadata: {name: main}, spec: {containers: [{<<: *sleeper, command: [sh, -c, 'truncate -s $NM /tmp/file && httpd -f -p 8080 -h /tmp']}]}}
  - *podIsReady
  - sh: k port-forward main 18080:8080 >/dev/null 2>&1 & retry curl --fail --head http://127.0.0.1:18080/file
  - measure: {name: download, peer: *half, steps: [sh: 'curl --fail --silent http://127.0.0.1:18080/file | wc -c | is $((N << 20))']}

- name: logs
  size: 8
  unit: thousand lines
  stock: both
  steps:
  # The large size still fits in one log file, which is all that a kubelet serves.
  - create: {apiVersion: v1, kind: Pod, metadata: {name: main}, spec: {containers: [{<<: *sleeper, command: [sh, -c,
      'seq $N000 | sed "s/$/ GET \/shop\/cart 200 512 0.003 Mozilla (X11; Linux x86_64)/"; sleep 99999']}]}}
  - sh: last() { k logs main --tail 1 | grep "^${N}000 "; }; retry last; sleep 1; date -u +%FT%TZ >now
  - measure: {name: all, peer: *half, steps: [sh: 'k logs main | wc -l | is ${N}000']}
  - measure: {name: the last 10, peer: *half, steps: [sh: for _ in 1 2 3; do k logs main --tail 10 | wc -l | is 10; done]}
  - measure: {name: since a time, peer: *half, steps: [sh: 'for _ in 1 2 3; do k logs main --since-time "$(cat now)" | wc -l | is 0; done']}

- name: config-volume
  size: 200
  unit: keys
  steps:
  - sh: mkdir keys; seq $N | split -d -a 5 -l 1 - keys/; k create configmap settings --from-file keys
  - measure: {name: mount, steps: [create: {apiVersion: v1, kind: Pod, metadata: {name: main}, spec: {restartPolicy: Never, volumes: [{name: settings, configMap: {name: settings}}],
      containers: [{<<: *sleeper, volumeMounts: [{name: settings, mountPath: /settings}], command: [sh, -c, 'until [ -e /settings/new ]; do sleep 0.1; done']}]}}, *podIsReady]}
  - measure: {name: update, steps: [patch: [$CORE/configmaps/settings, {data: {new: value}}], await: [$CORE/pods, 1, {status: {phase: Succeeded}}]]}

- name: job
  size: 30
  unit: pods
  workers: 1
  steps:
  - sh: memory RssAnon >before
  - measure:
      name: complete
      steps:
      - create: {apiVersion: batch/v1, kind: Job, metadata: {name: job}, spec: {completions: $N, parallelism: 20, template: {spec: {
          restartPolicy: Never, containers: [{<<: *sleeper, command: ['true']}]}}}}
      - await: [/apis/batch/v1/namespaces/$NS/jobs, 1, {status: {succeeded: $N}}]
  # The node returns its free memory and the code of its start within this time.
  - sh: sleep 6
  - read: {name: node's memory per finished pod, unit: KiB, value: {target: 25}, sh: echo $((($(memory RssAnon) - $(cat before)) / N))}
  - read: {name: node's resident code, unit: MiB, sh: echo $(($(memory RssFile) / 1024))}
  - measure: {name: delete, steps: [delete: '/apis/batch/v1/namespaces/$NS/jobs/job?propagationPolicy=Background', awaitEmpty: $CORE/pods]}

- name: pod-certificates
  size: 2
  unit: RSA 4096 keys
  steps:
  - each: [create: {apiVersion: v1, kind: Pod, metadata: {name: p$I}, spec: {containers: [{<<: *sleeper, volumeMounts: [{name: tls, mountPath: /tls}]}],
      volumes: [{name: tls, projected: {sources: [podCertificate: {signerName: example.com/pods, keyType: RSA4096, credentialBundlePath: bundle.pem}]}}]}}]
  - read: {name: another pod's start meanwhile, unit: s, value: {target: 1}, sh: 'start=$EPOCHREALTIME; k run main --image busybox:1.36 -- sleep 99999 >&2;
      k wait --for condition=Ready --timeout 3m pod/main >&2; jq -n "$EPOCHREALTIME - $start"'}
  - await: [/apis/certificates.k8s.io/v1/namespaces/$NS/podcertificaterequests, $N, {}]

- name: probes
  size: 10
  unit: pods
  stock: usual
  steps:
  - measure: {name: start, steps: [each: [create: {apiVersion: v1, kind: Pod, metadata: {name: p$I}, spec: {containers: [{<<: *sleeper, command: [httpd, -f, -p, '8080'],
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}, livenessProbe: {exec: {command: ['true']}, periodSeconds: 2}}]}}], await: [$CORE/pods, $N, *ready]]}
  - measure: {name: run for 2 s, steps: [sh: sleep 2]}
  - measure: {name: scrape the node, steps: [sh: 'for path in stats/summary metrics/resource metrics/cadvisor; do
      kubectl get --raw "/api/v1/nodes/$(kubectl get nodes -o jsonpath={..metadata.name})/proxy/$path" | wc -c; done']}

# The network

- name: services
  size: 50
  unit: Services
  stock: usual
  steps:
  - *pod
  - *podIsReady
  - measure: {name: create, steps: [each: [*service], await: [/apis/discovery.k8s.io/v1/namespaces/$NS/endpointslices, $N, {endpoints: [conditions: {ready: true}]}]]}
  - measure: {name: lose their pod, steps: [delete: $CORE/pods/main, await: [$CORE/endpoints, $N, {subsets: null}]]}
  - measure: {name: delete, steps: [each: [delete: $CORE/services/s$I], awaitEmpty: /apis/discovery.k8s.io/v1/namespaces/$NS/endpointslices]}

- name: load-balancers
  size: 20
  unit: Services
  config: 'loadBalancerRanges: [198.18.0.20-198.18.0.250]'
  steps:
  - measure: {name: announce one by one, steps: [inTurn: [*loadBalancer,
      await: ['$CORE/services?fieldSelector=metadata.name%3Ds$I', 1, {metadata: {annotations: {pintle.io/announced-by: server1}}}]]]}
  - measure: {name: delete, steps: [each: [delete: $CORE/services/s$I], awaitEmpty: $CORE/services]}

- {name: bgp-bird, size: 10, unit: addresses, workers: 1, router: bird, config: &pool 'loadBalancerRanges: [198.19.0.0/16]', steps: *bgp}
- {name: bgp-frr, size: 10, unit: addresses, workers: 1, router: frr, config: *pool, steps: *bgp}

- name: network-policies
  size: 25
  unit: policies
  steps:
  - *pod
  - *podIsReady
  - measure:
      name: create
      steps:
      - each: [create: {apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: n$I}, spec: {
          podSelector: {}, ingress: [{from: [podSelector: {matchLabels: {app: p$I}}], ports: [port: 80]}]}}]
  - measure:
      name: add their peers
      steps:
      - each:
        - create: {apiVersion: v1, kind: Pod, metadata: {name: p$I, labels: {app: p$I}}, spec: {<<: *sleeping, nodeName: elsewhere}}
        - patch: [$CORE/pods/p$I/status, {status: {phase: Running, podIP: 10.244.9.$I}}]
      - sh: retry pintle net trace 10.244.9.$((N - 1)) $NS/main:80
  - measure: {name: list a pod's rules, steps: [sh: pintle net policy $NS/main | grep -c 'TCP 80']}

- name: dns-upstream
  size: 5
  unit: thousand queries
  config: 'dns: {upstreams: ["198.18.0.1:5353"]}'
  steps:
  - *pod
  - *podIsReady
  - sh: |
      dnsmasq --conf-file= --pid-file= --no-resolv --bind-interfaces --listen-address 198.18.0.1 --port 5353 --address /example.com/192.0.2.1
      seq -f 'host%.0f.example.com A' "${N}000" >queries
      pod_netns >netns
  - measure:
      name: forward
      peer: {target: 1}
      steps: [sh: 'nsenter --net="$(cat netns)" dnsperf -s 10.96.0.10 -d queries -q 20 | grep "NOERROR ${N}000 "']
      plain: |
        dnsmasq --conf-file= --pid-file= --no-resolv --bind-interfaces --listen-address 198.18.0.1 --port 5354 --server 198.18.0.1#5353
        unmeasured dnsperf -s 198.18.0.1 -p 5354 -d queries -q 20 | grep "NOERROR ${N}000 "

# Storage

- name: claims
  size: 100
  unit: claims
  steps:
  - each: [create: {apiVersion: v1, kind: PersistentVolume, metadata: {name: $NS-$I}, spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Mi}, hostPath: {path: /nonexistent/$I}}}]
  - measure: {name: bind to static volumes, growth: &linear {target: 12}, steps: [
      each: [create: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: static$I}, spec: {<<: *claimSpec, storageClassName: ''}}],
      await: [$CORE/persistentvolumeclaims, $N, {status: {phase: Bound}}]]}
  - measure: {name: provision, growth: *linear, steps: [
      each: [create: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: local$I, annotations: {volume.kubernetes.io/selected-node: server1}}, spec: *claimSpec}],
      await: [$CORE/persistentvolumeclaims, $N, {spec: {storageClassName: local}, status: {phase: Bound}}]]}

- name: claim-and-pod
  size: 2
  unit: pods
  steps:
  - measure:
      name: start one by one
      # 300 ms for each.
      seconds: {target: 6}
      steps:
      - inTurn:
        - create: {apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: c$I}, spec: *claimSpec}
        - create: {apiVersion: v1, kind: Pod, metadata: {name: p$I}, spec: {
            volumes: [{name: data, persistentVolumeClaim: {claimName: c$I}}], containers: [{<<: *sleeper, volumeMounts: [{name: data, mountPath: /data}]}]}}
        - await: ['$CORE/pods?fieldSelector=metadata.name%3Dp$I', 1, {status: {phase: Running}}]

- name: volume-backup
  size: 2000
  unit: files of 4 KiB
  steps:
  - *claim
  - *database
  - *podIsReady
  # A node trusts no ctime of the last 3 s.
  - sh: files 4; sleep 3
  - measure: {name: first, peer: {target: 2}, steps: &backUp [sh: pintle backup now], plain: restic -q init; restic -q backup volume/data}
  - measure: {name: unchanged, peer: {target: 1.5, limit: 3}, steps: *backUp, plain: restic -q backup volume/data}
  - sh: echo changed >volume/data/0/01
  - measure: {name: one change, steps: *backUp, plain: restic -q backup volume/data}
  - measure:
      name: snapshot
      peer: {target: 1.5}
      plain: cp -a volume/data copy
      steps:
      - create: {apiVersion: snapshot.storage.k8s.io/v1, kind: VolumeSnapshot, metadata: {name: copy}, spec: {source: {persistentVolumeClaimName: data}}}
      - await: [/apis/snapshot.storage.k8s.io/v1/namespaces/$NS/volumesnapshots, 1, {status: {readyToUse: true}}]
  - read: {name: longest freeze, unit: s, value: {target: 0.1}, sh: longest_freeze}
  - measure: {name: disk usage, steps: [sh: 'counted() { pintle status | grep "largest: " | grep -v "still counting"; }; retry counted'], plain: du -s $SERVER/data}
  - sh: rm volume/data/0/01
  - measure: {name: restore in place, steps: [sh: pintle backup restore latest --namespace $NS --claim data --in-place; is changed <volume/data/0/01],
      plain: restic -q restore latest --verify --target restored}

- name: volume-move
  size: 1000
  unit: files of 128 KiB
  workers: 2
  steps:
  - *claim
  - *database
  - *podIsReady
  - sh: files 128
  - measure: {name: to another node, steps: [sh: pintle volume move data --namespace $NS], plain: 'tar -C volume/moved -c . | (mkdir copy && tar -C copy -x)'}
  - sh: diff -rq --exclude started volume/moved "$(volume)/data"
  - read: {name: downtime, unit: s, value: {limit: 10}, sh: 'cd "$(volume)/data"; jq -n "$(stat -c %.3Y started) - $(stat -c %.3Y stopped)"'}

# Operations

- name: cluster-backup
  size: 300
  unit: objects
  steps:
  - each: [*configMap]
  - measure: {name: save a snapshot, steps: [sh: pintle snapshot save snapshot]}
  - measure: {name: back up, steps: *backUp}
  - measure: {name: verify, steps: [sh: pintle backup verify]}
  - measure: {name: restore the namespace, steps: [sh: pintle backup restore latest --namespace $NS --as copy]}
  - get: [/api/v1/namespaces/copy/configmaps/c0, {data: {key: value-0}}]

- name: history
  size: 200
  unit: objects
  steps:
  - measure: {name: record, steps: [each: [*configMap, patch: [$CORE/configmaps/c$I, {data: {key: changed}}]]]}
  - measure: {name: list the namespace, steps: [sh: pintle history --namespace $NS | grep -c ' changed configmap/']}
  - measure: {name: list one object, steps: [sh: pintle history configmap/c0 --namespace $NS | grep -c configmap/c0 | is 2]}

- name: why
  size: 30
  unit: broken workloads
  steps:
  - each:
    - create: {apiVersion: apps/v1, kind: Deployment, metadata: {name: d$I}, spec: {
        selector: {matchLabels: {app: d$I}}, template: {metadata: {labels: {app: d$I}}, spec: {<<: *sleeping, nodeSelector: {disk: kind-$I}}}}}
    - create: {apiVersion: v1, kind: Service, metadata: {name: s$I}, spec: {selector: {app: d$I}, ports: [{port: 80}]}}
  - await: [$CORE/pods, $N, {status: {conditions: [reason: Unschedulable]}}]
  - measure: {name: the cluster, steps: [sh: exits 3 pintle why --all-namespaces]}
  - measure: {name: one Service, steps: [sh: exits 3 pintle why service/s0 --namespace $NS]}
  - measure: {name: check an import, steps: [sh: pintle import --check --from $KUBECONFIG || grep -q Deployment stdout-0]}

- name: running-workloads
  size: 10
  unit: Deployments
  workers: 2
  steps:
  - sh: kubectl cordon node3
  - each: [*deployment]
  - *deploymentsAreReady
  - sh: kubectl uncordon node3
  - measure: {name: why, steps: [sh: pintle why --all-namespaces]}
  - measure: {name: journey, steps: [sh: pintle journey deployment/d0 --namespace $NS]}
  - measure: {name: remote status, steps: [sh: pintle status --all-nodes; pintle status --node node2 | grep -c $NS]}
  - measure: {name: report, steps: [sh: pintle report report.tar.gz]}
  - measure: {name: rehearse, steps: [sh: pintle node maintain node2 --dry-run]}
  - measure: {name: node maintain, steps: [sh: pintle node maintain node2]}
  - await: [$CORE/pods, $N, {<<: *ready, spec: {nodeName: node3}}]

- name: certificates
  size: 20
  unit: users
  steps:
  - measure: {name: issue, steps: [each: [sh: pintle kubeconfig --user user-$I --output user-$I]]}
  - measure: {name: list, steps: [sh: pintle certificate list | grep -c user- | is $N]}
  - measure: {name: revoke one by one, steps: [inTurn: [sh: pintle certificate revoke --user user-$I]]}
  - sh: exits 1 kubectl --kubeconfig user-0 auth whoami

- name: image-import
  size: 1000
  unit: files of 16 KiB
  steps:
  - sh: |
      mkdir root; head -c $((16 * N))K /dev/urandom | split -d -a 5 -b 16K - root/; tar -C root -cf layer.tar .
      jq -n --arg id "sha256:$(sha256sum <layer.tar | cut -c -64)" --arg arch "$(kubectl get nodes -o jsonpath={..architecture})" \
        '{os: "linux", architecture: $arch, rootfs: {type: "layers", diff_ids: [$id]}}' >config.json
      echo '[{"Config": "config.json", "RepoTags": ["files:1"], "Layers": ["layer.tar"]}]' >manifest.json
      tar -cf image.tar manifest.json config.json layer.tar
  - measure: {name: import, steps: [sh: pintle image import image.tar], plain: 'sha256sum layer.tar; mkdir copy; tar -C copy -xf layer.tar; sync -f copy'}
