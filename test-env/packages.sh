# shellcheck shell=bash
# Shared by the scripts in test-env: option handling, and the Debian packages that they install if they are missing.

# `su` leaves these out, and dpkg needs them.
PATH=$PATH:/usr/sbin:/sbin

# options ARGUMENT...
# Answers --help with the comment at the head of the script, and refuses options that are not named there. Neither
# needs root, packages or a compiler.
options() {
    local script=$0 head argument
    # The script has changed from the caller's directory to the root of the checkout.
    [[ $script == /* ]] || script=$OLDPWD/$script
    head=$(sed -En '2,/^set /s/^#( |$)//p' "$script")
    for argument; do
        case $argument in
        --help | -h) printf '%s\n' "$head" && exit ;;
        -*)
            grep -qwF -e "${argument%%=*}" <<<"$head" && continue
            echo "$0: unknown option $argument; see $0 --help" >&2
            exit 2
            ;;
        esac
    done
}

# compile ARGUMENT...
# Builds, which may take minutes: a person sees how far it is, nobody else anything but errors.
compile() {
    local quiet=--quiet
    [ ! -t 2 ] || quiet=
    # shellcheck disable=SC2086 # one word or none
    cargo build $quiet "$@" >&2
}

# run_lab SUBCOMMAND ARGUMENT...
# Installs LAB_PACKAGES, builds onemac and onemac-lab, and replaces this script with the subcommand. Uses the release
# build, as the package does, unless DEBUG is set.
run_lab() {
    local profile=release dir=release
    [ -z "${DEBUG-}" ] || profile=dev dir=debug
    options "${@:2}"
    need_root
    need_packages "${BUILD_PACKAGES[@]}" "${LAB_PACKAGES[@]}"
    need_cargo
    compile --profile "$profile" -p onemac -p onemac-test-env --bin onemac --bin onemac-lab
    PATH=$(declared_path "${LAB_PACKAGES[@]}") exec "${CARGO_TARGET_DIR:-target}/$dir/onemac-lab" "$@"
}

# need_packages PACKAGE...
need_packages() {
    local package missing=()
    for package in "$@"; do
        dpkg-query --show --showformat='${db:Status-Abbrev}' "$package" 2>/dev/null | grep -q '^ii' || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] && return
    echo "Installing Debian packages: ${missing[*]}" >&2
    # Daemons among them are for the lab's namespaces; on this machine itself they are not to start.
    local policy=/usr/sbin/policy-rc.d made_policy=
    # One of ours may be left of a run that was killed.
    if [ ! -e "$policy" ] || grep -qs onemac "$policy"; then
        trap 'rm -f /usr/sbin/policy-rc.d; exit 130' INT TERM HUP
        printf '#!/bin/sh\n# onemac, for the tests\nexit 101\n' >"$policy"
        chmod 755 "$policy"
        made_policy=1
    fi
    local status=0
    # The first time may fail for want of lists.
    apt_install "${missing[@]}" 2>/dev/null || { apt-get -qq update && apt_install "${missing[@]}"; } || status=$?
    [ -z "$made_policy" ] || { rm -f "$policy" && trap - INT TERM HUP; }
    if [ -d /run/systemd/system ]; then
        for package in "${missing[@]}"; do
            case $package in
            bind9) systemctl --quiet disable named || true ;;
            bird2) systemctl --quiet disable bird || true ;;
            podman) systemctl --quiet disable podman.socket podman podman-restart podman-auto-update.timer || true ;;
            pdns-server) systemctl --quiet disable pdns || true ;;
            knot | firewalld | ufw | nsd | unbound | nginx | postfix | rsyslog | prometheus | vsftpd | openvswitch-switch | \
                keepalived | haproxy | dnsdist | containerd)
                systemctl --quiet disable "$package" || true
                ;;
            esac
        done
    fi
    if [ $status -ne 0 ]; then
        echo "Could not install these Debian packages: ${missing[*]}" >&2
        exit 1
    fi
}

apt_install() {
    # A fresh machine may be updating itself.
    DEBIAN_FRONTEND=noninteractive apt-get -qq -o DPkg::Lock::Timeout=600 install -y --no-install-recommends "$@" >/dev/null
}

need_root() {
    if [ "$(id -u)" -ne 0 ]; then
        echo "$0: must be run as root, because it creates network namespaces. Nothing was changed." >&2
        exit 2
    fi
}

need_cargo() {
    # sudo leaves out where rustup has put it.
    local home
    home=$(getent passwd "${SUDO_USER:-root}" | cut -d: -f6)
    if ! command -v cargo >/dev/null && [ -x "$home/.cargo/bin/cargo" ]; then
        export PATH="$home/.cargo/bin:$PATH" RUSTUP_HOME="${RUSTUP_HOME:-$home/.rustup}"
    fi
    if ! command -v cargo >/dev/null; then
        echo "$0: cargo was not found. Install Rust first (https://rustup.rs)." >&2
        exit 2
    fi
}

# Rustup's minimal profile has neither.
need_lints() {
    if cargo fmt --version >/dev/null 2>&1 && cargo clippy --version >/dev/null 2>&1; then return; fi
    if ! rustup component add rustfmt clippy >&2; then
        echo "$0: rustfmt or clippy is missing. Install them with: rustup component add rustfmt clippy" >&2
        exit 2
    fi
}

# How this machine's apt gets at packages: proxies, certificates, its sources of Debian 12.
settings() { apt-config dump | grep -E '^Acquire::(http|https|ftp|Check|Retries|AllowInsecure|ForceIPv)' || true; }
sources() {
    local file
    for file in /etc/apt/sources.list /etc/apt/sources.list.d/*.list /etc/apt/sources.list.d/*.sources; do
        if [ -f "$file" ] && grep -qE '^(Suites:|deb ).*\bbookworm\b' "$file"; then echo "$file"; fi
    done
}

# private_apt DIRECTORY ARCHITECTURE [OPTION OF APT...]
# Sets PRIVATE_APT to an apt-get that downloads for any architecture, and keeps its state in DIRECTORY.
private_apt() {
    mkdir -p "$1"/{lists,cache/archives}/partial
    touch "$1/status"
    PRIVATE_APT=(apt-get -qq -o APT::Architecture="$2" -o APT::Architectures="$2" -o APT::Sandbox::User=root
        -o Dir::State::Lists="$1/lists" -o Dir::State::Status="$1/status" -o Dir::Cache="$1/cache" "${@:3}")
    "${PRIVATE_APT[@]}" update
}

# bare_debian DIRECTORY [OPTION OF MMDEBSTRAP...]
# Makes a Debian 12 there with nothing but what every Debian has. Needs the package mmdebstrap.
bare_debian() {
    local root=$1 from made
    shift
    made=$(mktemp)
    settings >"$made"
    mapfile -t from < <(sources)
    # shellcheck disable=SC2016 # $1 is an argument of the hook
    mmdebstrap --quiet --mode=root --variant=minbase "$@" \
        --setup-hook="mkdir -p \"\$1/etc/apt/apt.conf.d\" && cp '$made' \"\$1/etc/apt/apt.conf.d/90as-outside\"" \
        --setup-hook='[ ! -d /etc/apt/auth.conf.d ] || cp -a /etc/apt/auth.conf.d "$1/etc/apt/"' \
        bookworm "$root" "${from[@]}" >&2 || { rm -f "$made"; return 1; }
    rm -f "$made"
}

# declared_path PACKAGE...
# Prints a PATH with the programs of these packages, of what every Debian has (essential and required packages), cargo
# and rustc, and nothing else: a program of a package that nobody declared is not found, on whatever machine.
declared_path() {
    # Not under target/: some tests run programs as other users, who cannot enter a home directory of mode 0700.
    # Not under /run either: some tests mount an empty one.
    local cache=/var/cache/test-env-onemac packages programs path link new
    mapfile -t packages < <(
        dpkg-query --show --showformat='${Essential} ${Priority} ${Package}\n' | sed -n 's/^yes .* //p; s/^no required //p'
        printf '%s\n' "$@"
    )
    # Links of /etc/alternatives are nobody's: they count if they point at one of these.
    programs=$(
        dpkg-query --listfiles "${packages[@]}" | grep -E '^(/usr)?/s?bin/[^/]+$' | sort -u
        find /usr/bin /usr/sbin -maxdepth 1 -lname '/etc/alternatives/*' | while read -r link; do
            echo "$link -> $(readlink "$(readlink "$link")")"
        done
    )
    programs=$(awk 'NF == 1 { ours[$1]; print } $2 == "->" && ($3 in ours) { print $1 }' <<<"$programs")
    install -d -m 755 "$cache" || return
    path=$cache/$(sha256sum <<<"$programs $(command -v cargo rustc)" | cut -c 1-16)
    if [ ! -d "$path" ]; then
        new=$(mktemp -d "$cache/new.XXXXXX")
        chmod 755 "$new"
        while read -r link; do ln -sf "$link" "$new/"; done <<<"$programs"
        for link in cargo rustc; do ln -sf "$(command -v "$link")" "$new/"; done
        # Another run may have made it meanwhile.
        mv -T "$new" "$path" 2>/dev/null || rm -rf "$new"
    fi
    echo "$path"
}

BUILD_PACKAGES=(build-essential pkg-config libnftnl-dev libmnl-dev libssl-dev)
# coreutils: stdbuf, timeout; util-linux: setpriv, chrt; mount: mount, umount; iproute2: ip, bridge, ss.
LAB_PACKAGES=(coreutils util-linux mount iproute2 nftables knot knot-dnsutils)
# Besides, for tests and bench.
# systemd: systemd-analyze; procps: sysctl, which ufw runs; dbus-daemon: the bus of a firewalld; bind9-utils:
# dnssec-signzone; clang: builds the XDP program; prometheus: promtool; openvswitch-common: ovsdb-server, ovs-ofctl;
# tmux and chromium-headless-shell: what `onemac top` and the page show.
# shellcheck disable=SC2034 # used by test-env/test
TEST_PACKAGES=(
    clang hostname psmisc xfsprogs
    conntrack iptables iputils-ping dnsperf systemd ufw procps firewalld dbus-daemon openssl curl
    nsd bind9 bind9-utils pdns-server pdns-backend-bind unbound nginx postfix rsyslog wireguard-tools wireguard-go
    ipvsadm keepalived bird2 prometheus
    openvswitch-switch openvswitch-common ethtool
    podman crun containernetworking-plugins dnsmasq-base
    tmux chromium-headless-shell
    python3 python3-minimal vsftpd lftp tftpd-hpa tftp-hpa memcached openvpn coturn postgresql
)
