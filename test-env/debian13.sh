# shellcheck shell=bash
# A Debian 13 root for the tests that need its Docker, Podman or FRR. Source test-env/packages.sh first.

DEBIAN13_PACKAGES=(
    systemd-sysv dbus iproute2 nftables iptables conntrack procps iputils-ping curl kmod libnftnl11 libssl3t64
    docker.io docker-cli docker-compose podman crun catatonit busybox dnsmasq-base frr bird2 rpm
)

# need_debian13: builds the root unless it is up to date, and sets DEBIAN13 to its path. Tests never write to it.
need_debian13() {
    DEBIAN13=$(realpath -m "${CARGO_TARGET_DIR:-target}/debian13")
    local stamp=$DEBIAN13/.packages mirror
    [ "$(cat "$stamp" 2>/dev/null)" != "${DEBIAN13_PACKAGES[*]}" ] || return 0

    need_packages mmdebstrap debian-archive-keyring
    # shellcheck disable=SC2016 # apt expands it
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Codename: bookworm' 'Origin: Debian' | sed -n 1p)
    if [ -z "$mirror" ]; then
        echo "$0: apt knows no Debian mirror. Run apt-get update first." >&2
        exit 2
    fi

    echo "Building a Debian 13 root in $DEBIAN13, which takes a few minutes" >&2
    rm -rf --one-file-system "$DEBIAN13"
    mkdir -p "$DEBIAN13"
    settings >"$DEBIAN13.apt.conf"
    mmdebstrap --quiet --mode=root --variant=apt --aptopt="$DEBIAN13.apt.conf" --dpkgopt=force-unsafe-io \
        --include="${DEBIAN13_PACKAGES[*]}" trixie "$DEBIAN13" "deb $mirror trixie main" >&2
    echo "${DEBIAN13_PACKAGES[*]}" >"$stamp"
}
