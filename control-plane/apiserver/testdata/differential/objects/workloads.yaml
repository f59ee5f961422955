- skip: [/metadata, /template/spec/containers/0]
  object:
    apiVersion: v1
    kind: PodTemplate
    metadata: {name: web}
    template:
      metadata: {labels: {app: web}, annotations: {note: a}}
      spec: {containers: [{name: app, image: "app:1"}]}
- only: [/template/spec/containers/0/image, /template/spec/containers/0/ports, /template/spec/volumes/0/image]
  object:
    apiVersion: v1
    kind: PodTemplate
    metadata: {name: host}
    template:
      spec:
        hostNetwork: true
        containers: [{name: app, image: "app:1", ports: [{containerPort: 80, hostPort: 80}]}]
        volumes: [{name: a, image: {reference: "data:1"}}]
- only: &workload
    - /metadata/name
    - /metadata/labels
    - /metadata/annotations
    - /spec
    - /status
  skip: [/spec/template/spec, /spec/template/metadata]
  object:
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: web}
    spec:
      replicas: 3
      minReadySeconds: 5
      selector: &selector {matchLabels: {app: web}, matchExpressions: [{key: app, operator: In, values: [web]}]}
      strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 25%}}
      template: &template
        metadata: {labels: {app: web}}
        spec: {restartPolicy: Always, activeDeadlineSeconds: null, containers: [{name: app, image: "app:1"}]}
    status:
      replicas: 3
      updatedReplicas: 3
      readyReplicas: 2
      availableReplicas: 2
      collisionCount: 1
      conditions: &conditions [{type: Available, status: "True"}]
- only: &in-template
    - /spec/template/metadata/labels
    - /spec/template/spec/restartPolicy
    - /spec/template/spec/activeDeadlineSeconds
    - /spec/template/spec/containers/0/image
  object:
    apiVersion: apps/v1
    kind: Deployment
    metadata: {name: template}
    spec: &minimal {selector: {matchLabels: {app: web}}, template: *template}
- only: *workload
  skip: [/spec/template/spec, /spec/template/metadata]
  object:
    apiVersion: apps/v1
    kind: ReplicaSet
    metadata: {name: web}
    spec: *minimal
    status: &counts {replicas: 3, fullyLabeledReplicas: 3, readyReplicas: 2, availableReplicas: 2, conditions: *conditions}
- only: *in-template
  object: {apiVersion: apps/v1, kind: ReplicaSet, metadata: {name: template}, spec: *minimal}
- only: *workload
  skip: [/spec/template/spec, /spec/template/metadata]
  object:
    apiVersion: v1
    kind: ReplicationController
    metadata: {name: web}
    spec: {replicas: 3, selector: {app: web}, template: *template}
    status: *counts
- only: *in-template
  object: {apiVersion: v1, kind: ReplicationController, metadata: {name: template}, spec: {template: *template}}
- only: *workload
  skip: [/spec/template/spec, /spec/template/metadata]
  object:
    apiVersion: apps/v1
    kind: DaemonSet
    metadata: {name: web}
    spec:
      selector: {matchLabels: {app: web}}
      updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
      template: *template
    status: {desiredNumberScheduled: 2, currentNumberScheduled: 2, numberReady: 1, collisionCount: 1, conditions: *conditions}
- only: *in-template
  object: {apiVersion: apps/v1, kind: DaemonSet, metadata: {name: template}, spec: *minimal}
- only: *workload
  skip: [/spec/template/spec, /spec/template/metadata]
  object:
    apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: web}
    spec:
      serviceName: web
      selector: {matchLabels: {app: web}}
      ordinals: {start: 1}
      persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Retain}
      updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 1, maxUnavailable: 1}}
      template: *template
    status: {replicas: 3, readyReplicas: 2, availableReplicas: 2, collisionCount: 1, conditions: *conditions}
- only: *in-template
  object: {apiVersion: apps/v1, kind: StatefulSet, metadata: {name: template}, spec: *minimal}
- only: [/metadata/name, /data, /revision]
  object:
    apiVersion: apps/v1
    kind: ControllerRevision
    metadata: {name: web}
    revision: 1
    data: {spec: {a: b}}
- only: *workload
  skip: [/spec/template/spec, /spec/template/metadata]
  object:
    apiVersion: batch/v1
    kind: Job
    metadata: {name: plain}
    spec:
      template: &job-template
        metadata: {labels: {app: web}}
        spec: {restartPolicy: Never, activeDeadlineSeconds: null, containers: [{name: app, image: "app:1"}]}
    status:
      startTime: "2020-01-01T00:00:00Z"
      active: 1
      ready: 1
      failed: 1
      uncountedTerminatedPods: {succeeded: [other], failed: [b]}
- only: [/spec, /status]
  # kube-apiserver 1.34 panics on this Job without `completions`.
  skip: [/spec/template, /spec/completions]
  object:
    apiVersion: batch/v1
    kind: Job
    metadata: {name: indexed}
    spec:
      completionMode: Indexed
      completions: 4
      parallelism: 4
      backoffLimitPerIndex: 1
      maxFailedIndexes: 2
      managedBy: example.org/controller
      podFailurePolicy:
        rules:
          - {action: FailIndex, onExitCodes: {containerName: app, operator: In, values: [1, 42]}}
          - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
      successPolicy: {rules: [{succeededIndexes: "0,2-3", succeededCount: 2}]}
      template: *job-template
    status:
      startTime: "2020-01-01T00:00:00Z"
      completionTime: "2020-01-01T00:01:00Z"
      succeeded: 2
      completedIndexes: "0,2"
      failedIndexes: "1"
      conditions: [{type: SuccessCriteriaMet, status: "True"}, {type: Complete, status: "True"}]
- only:
    - /spec/selector
    - /spec/manualSelector
    - /spec/template/metadata/labels
    - /spec/template/spec/restartPolicy
    - /spec/template/spec/nodeSelector
    - /spec/template/spec/containers/0/image
  object:
    apiVersion: batch/v1
    kind: Job
    metadata: {name: suspended}
    spec: {suspend: true, manualSelector: true, selector: {matchLabels: {app: web}}, template: *job-template}
- only: *workload
  skip: [/spec/jobTemplate/metadata, /spec/jobTemplate/spec/template/metadata, /spec/jobTemplate/spec/template/spec]
  object:
    apiVersion: batch/v1
    kind: CronJob
    metadata: {name: nightly}
    spec:
      schedule: "0 3 * * *"
      timeZone: Europe/Berlin
      jobTemplate: {spec: {template: *job-template}}
    status: {active: [{name: nightly-1}], lastScheduleTime: "2020-01-01T00:00:00Z"}
- only: *workload
  object:
    apiVersion: policy/v1
    kind: PodDisruptionBudget
    metadata: {name: web}
    spec: {minAvailable: 1, selector: *selector}
    status:
      currentHealthy: 2
      disruptedPods: {web-1: "2020-01-01T00:00:00Z"}
      conditions:
        - {type: DisruptionAllowed, status: "True", reason: SufficientPods, lastTransitionTime: "2020-01-01T00:00:00Z"}
