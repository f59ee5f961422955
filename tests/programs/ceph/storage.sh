# Does the work of Rook's operator: it creates the keys, the daemons, the pools and the CSI drivers.
# shellcheck shell=bash

tools() { kubectl exec deploy/tools -- "$@"; }
ceph() { tools ceph --connect-timeout 20 "$@"; }

# ceph_says EXPRESSION ARGUMENT...: prints a Python expression of `it`, which is the JSON that the command prints.
ceph_says() {
  ceph "${@:2}" --format json | kubectl exec -i deploy/tools -- python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"
}

# A cephx key: the type AES, no creation time, and 16 bytes.
new_key() { { printf '\1\0\0\0\0\0\0\0\0\0\20\0' && head -c 16 /dev/urandom; } | base64; }

start_monitors() {
  local address monitor monmap='' addresses=()
  for monitor in 1 2 3; do
    ID=$monitor template monitor-service.yaml | kubectl apply -f -
    address=$(kubectl get service "mon-$monitor" -o 'jsonpath={.spec.clusterIP}')
    addresses+=("$address")
    monmap+=" --addv $monitor [v2:$address:3300,v1:$address:6789]"
  done
  MONITORS=$(IFS=, && echo "${addresses[*]}")
  FSID=$(</proc/sys/kernel/random/uuid)
  export MONITORS FSID
  ADMIN_KEY=$(new_key) MONITOR_KEY=$(new_key) template cluster.yaml | kubectl apply -f -
  for monitor in 1 2 3; do
    ID=$monitor ADDRESS=${addresses[monitor - 1]} MONMAP=$monmap template monitor.yaml | kubectl apply -f -
  done
  eventually prints "$MONITORS" ceph_says \
    '",".join(m["addr"].split(":")[0] for m in sorted(it["monmap"]["mons"], key=lambda m: m["name"]) if m["rank"] in it["quorum"])' quorum_status
}

# Sets $device to a new loop device, which the kernel removes once this script and its users have closed it.
create_disk() { # FILE
  local holder
  truncate --size 3G "$1"
  device=$(losetup --find --show "$1")
  # shellcheck disable=SC2034 # The descriptor only has to stay open.
  exec {holder}<"$device"
  losetup --detach "$device"
}

start_osds() {
  local osd device
  for osd in 0 1 2; do
    create_disk "disk$osd"
    ID=$osd NODE=server$((osd + 1)) DEVICE=$device KEY=$(new_key) UUID=$(</proc/sys/kernel/random/uuid) template osd-prepare.yaml | kubectl apply -f -
  done
  for osd in 0 1 2; do
    eventually has_ended "osd-prepare-$osd"
    prints 1 kubectl get job "osd-prepare-$osd" -o 'jsonpath={.status.succeeded}'
    ID=$osd NODE=server$((osd + 1)) template osd.yaml | kubectl apply -f -
  done
  eventually prints 3 ceph_says 'it["num_up_osds"]' osd stat
}

has_ended() { [ -n "$(kubectl get job "$1" -o 'jsonpath={.status.succeeded}{.status.failed}')" ]; } # JOB

# create_user NAME CAPABILITY...: a client, and its Secret in the format of ceph-csi.
create_user() {
  local key
  key=$(ceph auth get-or-create-key "client.$1" "${@:2}")
  kubectl create secret generic "$1" --from-literal "userID=$1" --from-literal "userKey=$key"
}

create_volumes() {
  local pool keyring
  for pool in rbd fs-metadata fs-data; do
    ceph osd pool create $pool 8 8
    prints 'size: 3' ceph osd pool get $pool size
  done
  ceph fs new fs fs-metadata fs-data
  keyring=$(ceph auth get-or-create mds.a mon 'allow profile mds' osd 'allow *' mds allow)
  kubectl create secret generic mds --from-literal "keyring=$keyring"$'\n'
  template mds.yaml | kubectl apply -f -
  tools timeout 600 rbd pool init rbd
  tools rbd create --size 1G --image-feature layering rbd/db
  eventually prints up:active ceph_says '" ".join(m["state"] for m in it["mdsmap"]["info"].values())' fs get fs
  create_user csi-rbd mon 'profile rbd' osd 'profile rbd'
  create_user csi-cephfs mon 'allow r' osd 'allow rw tag cephfs *=*' mds 'allow rw'
}

start_drivers() {
  local name
  kubectl label nodes vm1 vm2 example.com/vm=true
  kubectl create configmap csi --from-file "$SOURCE/driver.py" --from-file "$SOURCE/attacher.py" --from-file "$SOURCE/protocols.pb"
  template csi.yaml | kubectl apply -f -
  for name in vm1 vm2; do eventually prints 2 drivers_on $name; done
}

drivers_on() { kubectl get csinode "$1" -o 'jsonpath={.spec.drivers[*].name}' | wc -w; }

# has_released_image NODE: nothing of the RBD volume is mapped, mounted or staged there, or listed in the Node.
has_released_image() {
  local status
  prints '' vm "$1" run 'find /dev /var/lib/kubelet/plugins/ -xdev -name "rbd[0-9]*" -o -name image-meta.json; grep ^/dev/rbd /proc/mounts; true' &&
    status=$(kubectl get node "$1" -o 'jsonpath={.status.volumesInUse}{.status.volumesAttached}') && [[ $status != *rbd.csi* ]]
}
