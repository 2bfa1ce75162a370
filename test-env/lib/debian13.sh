# shellcheck shell=bash
# A Debian 13 root for the tests that need its Docker, Podman or FRR, and its nft alone.
# Source test-env/packages.sh first.

DEBIAN13_PACKAGES=(
    systemd-sysv dbus iproute2 nftables iptables conntrack procps iputils-ping curl kmod libnftnl11 libssl3t64
    docker.io docker-cli docker-compose podman crun catatonit busybox dnsmasq-base frr bird2 rpm
)

# nft, and the libraries that it loads.
DEBIAN13_NFT_PACKAGES=(
    nftables libnftables1 libnftnl11 libmnl0 libxtables12 libjansson4 libgmp10 libedit2 libtinfo6 libbsd0 libmd0 libc6
)

debian_mirror() {
    local mirror
    mirror=$(debian_sources trixie | awk '$3 == "trixie" && !found++ { print $2 }')
    if [ -z "$mirror" ]; then
        echo "$0: apt knows no Debian mirror. Run this on Debian 12 or 13, after apt-get update." >&2
        exit 2
    fi
    echo "$mirror"
}

# need_debian13: builds the root unless it is up to date, and sets DEBIAN13 to its path. Tests never write to it.
need_debian13() {
    DEBIAN13=$(realpath -m "${CARGO_TARGET_DIR:-target}/debian13")
    local stamp=$DEBIAN13/.packages mirror
    [ "$(cat "$stamp" 2>/dev/null)" != "${DEBIAN13_PACKAGES[*]}" ] || return 0

    need_packages mmdebstrap debian-archive-keyring
    mirror=$(debian_mirror)

    echo "Building a Debian 13 root in $DEBIAN13, which takes a few minutes" >&2
    rm -rf --one-file-system "$DEBIAN13"
    mkdir -p "$DEBIAN13"
    settings >"$DEBIAN13.apt.conf"
    mmdebstrap --quiet --mode=root --variant=apt --aptopt="$DEBIAN13.apt.conf" --dpkgopt=force-unsafe-io \
        --include="${DEBIAN13_PACKAGES[*]}" trixie "$DEBIAN13" "deb $mirror trixie main" >&2
    echo "${DEBIAN13_PACKAGES[*]}" >"$stamp"
}

# need_debian13_nft: unpacks nft unless that has been done, and sets DEBIAN13_NFT to a directory for PATH that has it.
need_debian13_nft() {
    local root mirror package
    root=$(realpath -m "${CARGO_TARGET_DIR:-target}/debian13-nft")
    DEBIAN13_NFT=$root/bin
    [ ! -x "$DEBIAN13_NFT/nft" ] || return 0

    need_packages debian-archive-keyring
    mirror=$(debian_mirror)
    rm -rf "$root"
    mkdir -p "$DEBIAN13_NFT"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >"$root/sources.list"
    private_apt "$root/apt" "$(dpkg --print-architecture)" \
        -o Dir::Etc::SourceList="$root/sources.list" -o Dir::Etc::SourceParts=/dev/null
    (cd "$root/apt" && "${PRIVATE_APT[@]}" download "${DEBIAN13_NFT_PACKAGES[@]}")
    for package in "$root"/apt/*.deb; do dpkg-deb --extract "$package" "$root"; done
    rm -r "$root/apt"

    # It needs a newer C library than Debian 12 has, and so that library's loader too.
    cat >"$DEBIAN13_NFT/nft" <<'END'
#!/bin/sh
usr=${0%/bin/nft}/usr
for loader in "$usr"/lib/*/ld-linux*; do
    exec "$loader" --library-path "${loader%/*}" "$usr/sbin/nft" "$@"
done
END
    chmod +x "$DEBIAN13_NFT/nft"
}
