#!/usr/bin/env bash
#
# A machine for tests: boot.sh ROOT PACKAGE. It is the root file system, which stays as it is, with the package, and a systemd as
# its first process. It shares the network with us, and nothing else. To be started by
#   unshare --pid --mount --cgroup --uts --fork --kill-child

set -euo pipefail
root=$1 package=$2

# All that is mounted and written here goes with these namespaces.
mount --make-rprivate /
mount -t tmpfs -o mode=755 tmpfs /mnt
mkdir /mnt/{changes,work,root}
mount -t overlay overlay -o "lowerdir=$root,upperdir=/mnt/changes,workdir=/mnt/work" /mnt/root
cp "$package" /mnt/root/tmp/pgoutbox.deb
cd /mnt/root

mount -t proc proc proc
mount -o bind,ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs dev
for device in null zero full random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
mkdir dev/{pts,shm}
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd dev/fd

chroot . /usr/bin/dpkg --install /tmp/pgoutbox.deb
tr -d - </proc/sys/kernel/random/uuid >etc/machine-id

mkdir old
pivot_root . old
umount -l /old
# As a systemd that no container's manager has started would have it: credentials are mounted in another namespace.
mount --make-rshared /
exec env -i container=test PATH=/usr/sbin:/usr/bin /usr/lib/systemd/systemd --unit=basic.target
