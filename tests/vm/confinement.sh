# AppArmor and huge pages. Sourced by guest.sh.
echo 'profile no-tmp flags=(attach_disconnected) { file, capability, signal, deny /tmp/** w, }' |
    apparmor_parser --replace --skip-cache
# With fragmented memory the kernel grants fewer pages than were requested.
echo 1 >/proc/sys/vm/compact_memory
echo 4 >/proc/sys/vm/nr_hugepages
k_create -f - <<'END'
apiVersion: v1
kind: Pod
metadata:
  name: armor
  labels: {test: confinement}
  annotations: {container.apparmor.security.beta.kubernetes.io/annotated: localhost/no-tmp}
spec:
  containers:
  - {name: default, image: 'busybox:1.36', command: [sleep, '9999'], securityContext: {capabilities: {add: [SYS_ADMIN]}}}
  - {name: annotated, image: 'busybox:1.36', command: [sleep, '9999']}
  - {name: unconfined, image: 'busybox:1.36', command: [sleep, '9999'], securityContext: {appArmorProfile: {type: Unconfined}}}
---
apiVersion: v1
kind: Pod
metadata: {name: no-profile, labels: {test: confinement}}
spec:
  securityContext: {appArmorProfile: {type: Localhost, localhostProfile: not-loaded}}
  containers: [{name: main, image: 'busybox:1.36', command: [sleep, '9999']}]
---
apiVersion: v1
kind: Pod
metadata: {name: huge, labels: {test: confinement}}
spec:
  volumes: [{name: pages, emptyDir: {medium: HugePages}}]
  containers:
  - name: main
    image: busybox:1.36
    command: [sleep, '9999']
    resources: {limits: {hugepages-2Mi: 4Mi, memory: 64Mi}}
    volumeMounts: [{name: pages, mountPath: /pages}]
END
confined() { # CONTAINER PROFILE SCRIPT: the first process and an exec have the profile
    k exec armor -c "$1" -- sh -ec "grep '^$2' /proc/1/attr/current; grep '^$2' /proc/self/attr/current; $3"
}
check apparmor-default-denies-mounts confined default 'pintle-.* (enforce)' '! mount -t tmpfs none /tmp'
check huge-pages-limited k exec huge -- sh -ec 'grep "/pages hugetlbfs" /proc/mounts
    fallocate -l 4194304 /pages/within; ! fallocate -l 2097152 /pages/beyond'
is_short && return
check apparmor-localhost-by-annotation confined annotated 'no-tmp (enforce)' 'touch /file; ! touch /tmp/file'
check apparmor-unconfined confined unconfined unconfined 'touch /tmp/file'
unconfined_pods() { pintle status | grep 'without their AppArmor profile'; }
check apparmor-status-has-no-false-alarm eval '! unconfined_pods'
armor=/sys/kernel/security/apparmor
printf %s "$(grep -o '^pintle-[0-9a-f]*' $armor/profiles)" >$armor/.remove
check apparmor-exec-reloads-the-profile k exec armor -c default -- grep '^pintle-.* (enforce)' /proc/self/attr/current
check apparmor-status-names-unconfined-pods eval 'unconfined_pods | grep default/armor'
waits_for() { k get pod "$1" -o 'jsonpath={.status.containerStatuses[0].state.waiting.message}' | grep "$2"; }
check apparmor-missing-profile-refused waits_for no-profile 'apparmor profile not found not-loaded'
advertised() {
    pages=$(cat /proc/sys/vm/nr_hugepages)
    amount=$(k get node vm -o 'jsonpath={.status.allocatable.hugepages-2Mi}')
    echo "$pages pages, $amount allocatable"
    [ "$pages" -ge 2 ] && [ "$amount" = "$((2 * pages))Mi" ]
}
check huge-pages-advertised advertised
k delete pods -l test=confinement --wait=false --grace-period=1
