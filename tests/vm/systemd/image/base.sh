#!/bin/bash
# base.sh ROOT OUT: turns a bootstrapped Debian into a disk, a kernel and an initramfs. Runs on the host, with private mounts.
set -eu
root=$1 out=$2
mount -t proc proc "$root/proc"
chroot "$root" env -i PATH=/usr/sbin:/usr/bin bash -eu <<'END'
# The guest reaches no mirror.
rm -f /etc/apt/sources.list /etc/apt/apt.conf.d/99mmdebstrap
systemd-machine-id-setup
echo '/dev/vda / ext4 errors=remount-ro 0 1' >/etc/fstab
# The parts that need these servers start them.
systemctl disable tgt multipathd.service multipathd.socket nfs-server nfs-blkmap nfs-client.target rpcbind.service rpcbind.socket

# The rest shortens a boot under emulation, and changes no unit.
# These profiles confine nothing, and are for programs that the guest lacks.
grep -l -d skip 'flags=(unconfined' /etc/apparmor.d/* | xargs rm
printf 'blacklist %s\n' ata_generic ata_piix cfg80211 drm evdev floppy i2c_piix4 pcspkr psmouse serio_raw >/etc/modprobe.d/unused.conf
release=$(ls /usr/lib/modules)
find /usr/lib/modules/*/kernel/{arch,crypto,lib,net,fs/{ext4,jbd2,overlayfs},drivers/{char,scsi,net/ethernet/intel/igb}} -name '*.xz' -exec busybox unxz {} +
depmod "$release"
# The initramfs only mounts the root, so udev runs once.
printf 'MODULES=list\nRESUME=none\nFSTYPE=ext4\n' >/etc/initramfs-tools/conf.d/small
printf '%s\n' virtio_blk ext4 >>/etc/initramfs-tools/modules
install /dev/stdin /usr/share/initramfs-tools/init <<'INIT'
#!/bin/sh -e
mkdir -p /dev /root /sys
mount -t sysfs sys /sys
/sbin/modprobe -a virtio_blk ext4
mount -t devtmpfs dev /dev
mount -t ext4 -o ro /dev/vda /root
exec switch_root /root /sbin/init
INIT
update-initramfs -u

setfiles -m -F -e /proc /etc/selinux/default/contexts/files/file_contexts /
END
umount "$root/proc"
mkdir "$out"
cp "$root"/{vmlinuz,initrd.img} "$out"
mke2fs -q -t ext4 -E assume_storage_prezeroed=1 -d "$root" "$out/root.ext4" 12G
