# A trial under Debian's SELinux policy, without rounds. Sourced by guest.sh.
source ./rounds.sh

last_checks() {
    verify selinux-enforces prints Enforcing getenforce
    verify exec-works inside writer 'cat /proc/self/attr/current'
    check labelled-pods-are-created create <(pod unknown 'type: no_such_t' && pod level 'level: "s0:c1,c2"')
    within 120 unknown-type-is-explained eval 'get pod/unknown {.status} | grep container-selinux'
    # Pintle has no policy module, and Debian's policy denies its initrc_t the transition. The container must not run without its label.
    within 120 denied-label-fails-the-start prints StartError get pod/level '{.status.containerStatuses[0].state.terminated.reason}'
    verify label-was-requested eval 'dmesg | grep "denied  { transition }.*:container_t:s0:c1,c2"'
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
  containers: [{name: app, image: "busybox:1.36", command: [strings, /proc/self/attr/current]}]
END
}
