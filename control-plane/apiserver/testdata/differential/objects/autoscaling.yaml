- object:
    apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: web}
    spec:
      scaleTargetRef: &target {apiVersion: apps/v1, kind: Deployment, name: web}
      minReplicas: 2
      maxReplicas: 5
      metrics:
        - {type: Resource, resource: {name: cpu, target: {type: Utilization, averageUtilization: 50}}}
      behavior:
        scaleUp:
          stabilizationWindowSeconds: 30
          selectPolicy: Min
          tolerance: 50m
          policies: [{type: Pods, value: 2, periodSeconds: 60}]
    status:
      currentReplicas: 2
      desiredReplicas: 3
      lastScaleTime: "2020-01-01T00:00:00Z"
      currentMetrics:
        - {type: Resource, resource: {name: cpu, current: {averageUtilization: 70, averageValue: 70m}}}
      conditions:
        - {type: AbleToScale, status: "True", reason: SucceededRescale, lastTransitionTime: "2020-01-01T00:00:00Z"}

- only: [/spec/metrics]
  object:
    apiVersion: autoscaling/v2
    kind: HorizontalPodAutoscaler
    metadata: {name: sources}
    spec:
      scaleTargetRef: *target
      maxReplicas: 5
      metrics:
        - type: ContainerResource
          containerResource: {name: memory, container: web, target: {type: AverageValue, averageValue: 1Gi}}
        - type: Pods
          pods:
            metric: {name: requests, selector: {matchLabels: {verb: GET}}}
            target: {type: AverageValue, averageValue: 1k}
        - type: Object
          object:
            describedObject: {apiVersion: v1, kind: Service, name: web}
            metric: {name: requests}
            target: {type: Value, value: "10"}
        - type: External
          external: {metric: {name: queue}, target: {type: AverageValue, averageValue: "30"}}

- object:
    apiVersion: autoscaling/v1
    kind: HorizontalPodAutoscaler
    metadata:
      name: old
      annotations:
        autoscaling.alpha.kubernetes.io/metrics: '[{"type":"Pods","pods":{"metricName":"a","targetAverageValue":"1k"}}]'
    spec:
      scaleTargetRef: *target
      minReplicas: 2
      maxReplicas: 5
      targetCPUUtilizationPercentage: 50
    status: {currentReplicas: 2, desiredReplicas: 3, currentCPUUtilizationPercentage: 70}
