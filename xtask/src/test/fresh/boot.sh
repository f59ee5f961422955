#!/bin/sh
# The first process of the fresh machine. It starts in the host's workspace, in namespaces of its own.
set -eu
[ $$ = 1 ] || { echo "run this with: cargo xtask test --full --part fresh" >&2; exit 1; }
root=$1 toolchain=$2 proxy=$3 node=$4 workspace=$PWD
shift 4

borrow() { # DIRECTORY ro|rw
    mkdir -p "$root$1"
    mount --bind -o "$2" "$1" "$root$1"
}
mount --bind "$root" "$root"
# Debian 13 keeps /tmp in memory. That must not hide a workspace there.
if grep -qx 'VERSION_ID="13"' "$root/etc/os-release" && [ -z "$(ls "$root/tmp")" ]; then mount -t tmpfs tmpfs "$root/tmp"; fi
borrow "$toolchain" ro
borrow "$CARGO_HOME/registry" rw
# The prefix of Node.js may be /usr/local, whose other programs the machine must not get.
mkdir -p "$root/opt/node/bin"
cp "$node/bin/node" "$root/opt/node/bin/"
cp -RH "$node/lib/node_modules/npm" "$root/opt/node/npm"
ln -s ../npm/bin/npm-cli.js "$root/opt/node/bin/npm"
# Cargo's output is borrowed copy-on-write: a copy has up to 20 GB, and could put the demo's node under disk pressure.
for name; do (
    cache=$CARGO_TARGET_DIR/$name layers=$root/.caches/$name
    mkdir -p "$root$cache" "$layers/lower" "$layers/upper" "$layers/work"
    mount --bind -o ro "$cache" "$layers/lower"
    cd "$layers"
    mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay "$root$cache"
) done
mount --rbind /dev "$root/dev"
mount -t tmpfs tmpfs "$root/dev/shm"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t proc proc "$root/proc"
mount -t sysfs sysfs "$root/sys"
mount -t bpf bpf "$root/sys/fs/bpf"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
# A cgroup that has processes cannot give controllers to its children.
mkdir "$root/sys/fs/cgroup/init"
echo 0 >"$root/sys/fs/cgroup/init/cgroup.procs"

# The host's network may need its local CAs.
if [ -d /usr/local/share/ca-certificates ]; then cp -RL /usr/local/share/ca-certificates "$root/usr/local/share/"; fi

# Unlike chroot, this leaves user namespaces usable.
cd "$root"
mkdir .host
pivot_root . .host
cd "$workspace"
umount --lazy /.host

hostname fresh
echo '127.0.0.1 localhost fresh' >/etc/hosts
echo 'nameserver 192.0.2.1' >/etc/resolv.conf
update-ca-certificates >/dev/null
printf 'Acquire::%s::Proxy "%s";\n' http "$proxy" https "$proxy" >/etc/apt/apt.conf.d/zz-proxy
printf 'proxy=%s\ncafile=/etc/ssl/certs/ca-certificates.crt\n' "$proxy" >/root/.npmrc
export HOME=/root PATH="$toolchain/bin:/opt/node/bin:$PATH" CARGO_HTTP_PROXY="$proxy"

for program in kubectl restic micromamba cargo-nextest git; do
    if command -v $program; then echo "the machine is not fresh: it has $program" >&2; exit 1; fi
done

cargo xtask demo
# The demo's node keeps running, as it does for a reader of the README. With CI set, an undeclared skip fails the run.
CI=true cargo xtask test
"$CARGO_TARGET_DIR/demo/pintle" down
