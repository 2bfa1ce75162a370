#!/bin/sh
# Boots systemd on an overlay of a root file system, with none of its services enabled. booted.py runs this as the first
# process of new namespaces.
#
# Usage: boot.sh DIRECTORY HOSTNAME         this machine's files, with all changes in memory
#        boot.sh DIRECTORY HOSTNAME ROOT    another root, whose changes stay in DIRECTORY for the next boot. systemd starts
#                                           when standard input is closed, so that the network can be connected first.
set -eu
[ $$ = 1 ] || { echo "$0: must be run by booted.py" >&2 && exit 2; }
disk=$1 name=$2 base=${3:-/}

[ "$base" != / ] || mount -t tmpfs -o mode=755 machine "$disk"
mkdir -p "$disk/upper" "$disk/work" "$disk/root"
mount -t overlay -o "lowerdir=$base,upperdir=$disk/upper,workdir=$disk/work" overlay "$disk/root"
cd "$disk/root"

mount -t proc proc proc
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for directory in dev run; do mount -t tmpfs -o mode=755 tmpfs "$directory"; done
mount -t tmpfs tmpfs tmp
for device in null zero random urandom tty; do
    touch "dev/$device"
    mount --bind "/dev/$device" "dev/$device"
done
mkdir dev/pts dev/shm
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx

prepare_own_files() {
    mount -t tmpfs -o mode=755 tmpfs root
    # In a chroot, so that no symbolic link leads out of the overlay.
    chroot . sh -c 'rm -rf /etc/systemd/system/* /lib/systemd/system/*.wants /etc/rc?.d/* /etc/fstab /etc/resolv.conf \
        /etc/hostname /etc/hosts /etc/crontab /etc/cron.d/* /var/spool/cron/crontabs/* /etc/ssh/ssh_host_* /etc/onemac \
        /etc/letsencrypt/* /usr/sbin/policy-rc.d /var/lib/man-db/auto-update /var/lib/apt/lists/*_*'
}

prepare_other_root() {
    # This root runs systemd-sysctl, which may change only the settings of its own network namespace.
    mount --bind proc/sys proc/sys
    mount --bind proc/sys/net proc/sys/net
    mount -o remount,bind,ro proc/sys

    # The container engines cannot put their overlays on another one.
    for directory in docker containers; do
        mkdir -p "$disk/$directory" "var/lib/$directory"
        mount --bind "$disk/$directory" "var/lib/$directory"
    done

    [ ! -e "$disk/has-booted" ] || return 0
    touch "$disk/has-booted"
    chroot . sh -ec 'rm -rf /etc/systemd/system/* /etc/resolv.conf /var/log/journal
        systemd-id128 new >/etc/machine-id
        systemctl --quiet mask getty.target systemd-binfmt systemd-modules-load modprobe@'
}

if [ "$base" = / ]; then prepare_own_files; else prepare_other_root; fi
echo "$name" >etc/hostname
echo "127.0.0.1 localhost $name" >etc/hosts
echo 'nameserver 127.0.0.1' >etc/resolv.conf

mount --move . /
# shellcheck disable=SC2016 # the inner shell expands it
exec chroot . env -i container=other /bin/sh -c 'echo ready
    unit=multi-user.target
    if [ "$0" != / ]; then cat; unit=default.target; fi
    exec setpriv --bounding-set -sys_time,-sys_module,-sys_rawio /lib/systemd/systemd --unit=$unit' "$base"
