#!/bin/bash
# install.sh INPUTS ROOT_DISK [DATA_DISK]: configures a copy of the base disk. Runs on the host, with private mounts.
# A guest with a data disk is for a trial, and also gets the package.
set -eu
inputs=$1 root=$2.mount data=${3:-}
mkdir "$root"
mount -o loop "$2" "$root"
mount -t proc proc "$root/proc"
cp -R "$inputs" "$root/vm"
if [ -n "$data" ]; then
    mke2fs -q -t ext4 -E assume_storage_prezeroed=1 -L data "$data" 4G
    mount --mkdir -o loop "$data" "$root/var/lib/pintle"
    echo 'LABEL=data /var/lib/pintle ext4 nofail 0 2' >>"$root/etc/fstab"
fi
chroot "$root" env -i PATH=/usr/sbin:/usr/bin "data=$data" bash -eu <<'END'
cp -R /vm/etc /
mv /vm/kubectl /usr/bin
echo ipmi_watchdog >/etc/modules-load.d/watchdog.conf
# In the foreground, dhcpcd may give up after 30 s, and ifupdown does not start it again.
echo background >>/etc/dhcpcd.conf
systemctl enable vm-shell
systemctl mask getty.target serial-getty@hvc0
[ -z "$data" ] || dpkg --force-unsafe-io --install /vm/pintle_*.deb
/usr/lib/systemd/systemd-update-done
if [ "$(</vm/part)" = selinux ]; then
    semodule --noreload --install /usr/share/selinux/packages/pintle.cil
    setfiles -m -F /etc/selinux/default/contexts/files/file_contexts /etc /vm /usr/bin /usr/lib/{systemd,udev} /var /var/lib/pintle
fi
END
umount --recursive "$root"
