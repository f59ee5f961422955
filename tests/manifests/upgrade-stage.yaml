# A gang that uses what an earlier stage of tests/cluster/upgrade/features.rs left. The test substitutes that
# stage's name, and the device of the pod `holder`.
apiVersion: batch/v1
kind: Job
metadata: {name: STAGE, annotations: {scheduling.pintle.io/gang: "true"}}
spec:
  parallelism: 2
  completions: 2
  backoffLimit: 0
  template:
    metadata: {labels: {stage: STAGE}, annotations: {k8s.v1.cni.cncf.io/networks: lan}}
    spec:
      restartPolicy: Never
      runtimeClassName: added
      nodeSelector: {kubernetes.io/hostname: worker}
      volumes:
        - {name: restored, persistentVolumeClaim: {claimName: STAGE}}
        - {name: secret, secret: {secretName: STAGE}}
      containers:
        - name: main
          image: busybox:1.36
          resources: {limits: {example.com/gpu: "1"}}
          volumeMounts: [{name: restored, mountPath: /restored}, {name: secret, mountPath: /secret}]
          command:
            - sh
            - -exc
            - |
              grep -x STAGE /restored/index.html
              grep -x STAGE /secret/value
              ls /sys/class/net/net1
              grep -x 777 /proc/sys/net/core/somaxconn
              echo "$DEVICES" | grep -x '[abc]' | grep -v HELD
