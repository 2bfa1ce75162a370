#!/bin/sh
# Boots systemd on an in-memory overlay of this machine's files, with none of its services. booted.py runs this as the
# first process of new namespaces.
#
# Usage: boot.sh EMPTY-DIRECTORY HOSTNAME
set -eu
[ $$ = 1 ] || { echo "$0: must be run by booted.py" >&2 && exit 2; }

mount -t tmpfs -o mode=755 machine "$1"
mkdir "$1/upper" "$1/work" "$1/root"
mount -t overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" overlay "$1/root"
cd "$1/root"

mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for directory in dev run root; do mount -t tmpfs -o mode=755 tmpfs "$directory"; done
mount -t tmpfs tmpfs tmp
for device in null zero random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx

# In a chroot, so that no symbolic link leads out of the overlay.
chroot . sh -c 'rm -rf /etc/systemd/system/* /lib/systemd/system/*.wants /etc/rc?.d/* /etc/fstab /etc/resolv.conf \
    /etc/hostname /etc/hosts /etc/crontab /etc/cron.d/* /var/spool/cron/crontabs/* /etc/ssh/ssh_host_* /etc/onemac \
    /etc/letsencrypt/* /usr/sbin/policy-rc.d /var/lib/man-db/auto-update /var/lib/apt/lists/*_*'
echo "$2" >etc/hostname
echo "127.0.0.1 localhost $2" >etc/hosts
echo 'nameserver 127.0.0.1' >etc/resolv.conf

mount --move . /
exec chroot . env -i container=other /bin/sh -c 'echo ready && exec /lib/systemd/systemd --unit=multi-user.target'
