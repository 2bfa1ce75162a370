# shellcheck shell=bash disable=SC2034 # test-env/release-tests/arm64 uses QEMU
# Makes the Debian 12 guest for test-env/release-tests/arm64. Source it after test-env/packages.sh.
#
# The guest is h1 at 192.0.2.11 and 2001:db8::11. It serves its name over HTTP, and has a shell on TCP port 2000, so it
# belongs in a private network namespace. Debian's own packages are unpacked and entered into dpkg's database without
# running their install scripts, which takes a quarter of an hour under emulation.

# guest_command DIRECTORY DISK CONSOLE-FILE
# Sets QEMU to the command that boots the guest. The CPU is that of a Raspberry Pi 4.
guest_command() {
    QEMU=(qemu-system-aarch64 -machine virt -cpu cortex-a72 -m 1G -nodefaults -display none -no-reboot -nic none
        -kernel "$1/kernel" -initrd "$1/initrd" -append "console=ttyAMA0 panic=-1 mitigations=off quiet"
        -serial "file:$3" -drive "if=virtio,format=raw,cache=unsafe,file=${2//,/,,}")
}

# install_guest DIRECTORY
install_guest() {
    local root=$1/root
    echo "Installing Debian for arm64 in $1" >&2
    rm -rf "$1"
    unpack_debian "$1" "$root"
    configure_guest "$root"
    make_initrd "$1" "$root"
    mke2fs -q -t ext4 -d "$root" "$1/disk" 2G >/dev/null
    rm -rf "$root" "$1/apt"
    touch "$1/complete"
}

# unpack_debian DIRECTORY ROOT
unpack_debian() {
    local name deb kernel database=$2/var/lib/dpkg
    private_apt "$1/apt" arm64
    "${PRIVATE_APT[@]}" install --yes --download-only --no-install-recommends \
        '?essential' usr-is-merged mawk systemd iproute2 nftables kmod busybox-static
    mkdir -p "$database/info"
    for name in bin sbin lib; do mkdir -p "$2/usr/$name" && ln -s "usr/$name" "$2/$name"; done
    for deb in "$1"/apt/cache/archives/*.deb; do
        dpkg-deb --fsys-tarfile "$deb" | tar -x --keep-directory-symlink -C "$2"
        dpkg-deb --field "$deb" Package Version Architecture Maintainer Description >>"$database/status"
        printf 'Status: install ok installed\n\n' >>"$database/status"
        name=${deb##*/}
        echo /. >"$database/info/${name%%_*}.list"
    done
    for name in passwd group; do cp "$2/usr/share/base-passwd/$name.master" "$2/etc/$name"; done
    ln -s mawk "$2/usr/bin/awk"
    # Without this file, systemd would ask for a root password and enable every unit.
    touch "$2/etc/machine-id"

    # The kernel is downloaded alone, without the tools for its usual initramfs.
    kernel=$(apt-cache "${PRIVATE_APT[@]:2}" depends linux-image-arm64 | grep -om 1 'linux-image-[0-9].*')
    (cd "$1/apt" && "${PRIVATE_APT[@]}" download "$kernel")
    dpkg-deb --fsys-tarfile "$1"/apt/linux-image-*.deb | tar -x --keep-directory-symlink -C "$2"
    mv "$2"/boot/vmlinuz-* "$1/kernel"
    depmod -b "$2" "${kernel#linux-image-}"
}

# configure_guest ROOT
configure_guest() {
    local units=$1/etc/systemd/system
    echo h1 | tee "$1/etc/hostname" >"$1/root/index.html"
    mkdir -p "$units"/{multi-user,sockets}.target.wants
    cat >"$units/lab.service" <<END
[Service]
ExecStartPre=/sbin/modprobe virtio_net
ExecStartPre=/bin/ip address add 192.0.2.11/24 dev eth0
ExecStartPre=/bin/ip address add 2001:db8::11/64 dev eth0 nodad
ExecStartPre=/bin/ip link set eth0 up
ExecStart=/bin/busybox httpd -f -h /root
END
    printf '%s\n' '[Socket]' ListenStream=0.0.0.0:2000 Accept=yes >"$units/shell.socket"
    printf '%s\n' '[Service]' ExecStart=-/bin/sh StandardInput=socket >"$units/shell@.service"
    ln -s ../lab.service "$units/multi-user.target.wants/"
    ln -s ../shell.socket "$units/sockets.target.wants/"
    # Without udev, systemd would wait in vain for the console.
    ln -s /dev/null "$units/getty.target"
}

# make_initrd DIRECTORY ROOT
make_initrd() {
    local initrd=$1/initrd.d release module
    release=$(basename "$2"/lib/modules/*)
    mkdir -p "$initrd"/{dev,root}
    cp "$2/bin/busybox" "$initrd/"
    {
        echo '#!/busybox sh'
        modprobe --dirname "$2" --set-version "$release" --show-depends --all virtio_pci virtio_blk crc32c_generic ext4 |
            awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r module; do
            cp "$module" "$initrd/"
            echo "/busybox insmod /${module##*/}"
        done
        cat <<'END'
/busybox mount -t devtmpfs dev /dev
/busybox mount -t ext4 /dev/vda /root
/busybox mount -o move /dev /root/dev
exec /busybox switch_root /root /lib/systemd/systemd
END
    } >"$initrd/init"
    chmod 755 "$initrd/init"
    (cd "$initrd" && find . | cpio --quiet -o -H newc) >"$1/initrd"
    rm -r "$initrd"
}
