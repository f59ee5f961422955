# A trial under Debian's SELinux policy, without rounds. Sourced by guest.sh.
source ./rounds.sh

last_checks() {
    verify selinux-enforces prints Enforcing getenforce
    verify exec-works inside writer 'cat /proc/self/attr/current'
    check labelled-pods-are-created create <(pod unknown 'type: no_such_t' && pod level 'level: "s0:c1,c2"' && pod super 'type: spc_t')
    within 120 unknown-type-is-explained eval 'get pod/unknown {.status} | grep container-selinux'
    within 120 container-has-its-label logged level :container_t:s0:c1,c2
    within 120 container-has-its-type logged super :spc_t:
    verify exec-has-the-label inside level 'grep :container_t:s0:c1,c2 /proc/self/attr/current'
    verify container-uses-its-files inside level 'touch /file /scratch/file /dev/shm/file; cat /etc/hosts /var/run/secrets/*/*/namespace >/dev/null'
    verify container-resolves-names inside level 'nslookup kubernetes.default.svc.cluster.local'
    check host-file-is-created eval 'echo marker >/root/marker/file'
    verify container-is-confined inside level 'cat /host/file 2>&1 | grep "Permission denied"'
}

pod() { # NAME OPTIONS
    cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  nodeName: vm
  restartPolicy: Never
  securityContext: {seLinuxOptions: {$2}}
  volumes: [{name: scratch, emptyDir: {}}, {name: host, hostPath: {path: /root/marker, type: DirectoryOrCreate}}]
  containers:
    - name: app
      image: busybox:1.36
      command: [sh, -c, "strings /proc/self/attr/current; exec sleep 9999"]
      securityContext: {allowPrivilegeEscalation: false}
      volumeMounts: [{name: scratch, mountPath: /scratch}, {name: host, mountPath: /host}]
END
}
