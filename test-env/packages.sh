# shellcheck shell=bash
# Shared by the scripts in test-env: option handling, and the Debian packages that they install if they are missing.

# `su` leaves these out, and dpkg needs them.
PATH=$PATH:/usr/sbin:/sbin

# What the scripts keep for all checkouts. Not under target/, because some tests run programs as other users, who cannot
# enter a home directory of mode 0700. Not under /run either, because some tests mount an empty one.
MACHINE_CACHE=/var/cache/test-env-onemac

# options ARGUMENT...
# Answers --help with the comment at the head of the script, and refuses options that are not named there. Neither
# needs root, packages or a compiler. A script can set SCRIPT_HELP to use that text instead.
options() {
    local script=$0 head argument
    # The script has changed from the caller's directory to the root of the checkout.
    [[ $script == /* ]] || script=$OLDPWD/$script
    head=${SCRIPT_HELP:-$(sed -En '2,/^set /s/^#( |$)//p' "$script")}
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
compile() { cargo build "$@" >&2; }

# need_program NAME [debug]
# Builds onemac or onemac-lab, and prints its path. That is a release build, unless `debug` is given or DEBUG is set.
# Cargo gives the dependencies other features for each selection of packages, so every script selects the same: the workspace
# for a debug build, as the tests do, and one package for a release build, as the Debian package does.
need_program() {
    local package=onemac-test-programs
    [ "$1" != onemac ] || package=onemac

    if [ -n "${2-}${DEBUG-}" ]; then
        compile --workspace --bin "$1" && realpath "${CARGO_TARGET_DIR:-target}/debug/$1"
    else
        compile --release --package "$package" --bin "$1" && realpath "${CARGO_TARGET_DIR:-target}/release/$1"
    fi
}

# run_lab SUBCOMMAND ARGUMENT...
# Installs LAB_PACKAGES, builds onemac-lab, and onemac unless ONEMAC_BIN names one, and replaces this script with the subcommand.
run_lab() {
    local lab argument arguments=() preceding=''
    options "${@:2}"
    need_root
    need_packages "${BUILD_PACKAGES[@]}" "${LAB_PACKAGES[@]}"
    need_kernel
    need_cargo

    for argument; do
        if [ "$preceding $argument" = '--baseline previous' ]; then argument=$(test-env/previous-release) || exit; fi
        arguments+=("$argument")
        preceding=$argument
    done

    if [ -z "${ONEMAC_BIN-}" ]; then ONEMAC_BIN=$(need_program onemac) || exit; fi
    export ONEMAC_BIN
    lab=$(need_program onemac-lab) || exit

    # guest-pause keeps the whole PATH, because test-env/vm installs packages and downloads a kernel.
    [ "$1" = guest-pause ] || PATH=$(declared_path "${LAB_PACKAGES[@]}")
    exec "$lab" "${arguments[@]}"
}

need_apt() {
    if command -v apt-get >/dev/null && command -v dpkg-query >/dev/null; then return; fi
    echo "$0: this script installs its packages with apt, which this system does not have. Nothing was changed." >&2
    echo "Run it in a virtual machine or a privileged container with Debian 12 or 13." >&2
    echo "To build onemac for RHEL or one of its rebuilds, run packaging/build-rpm." >&2
    exit 2
}

# need_packages PACKAGE...
need_packages() {
    local package missing=()
    need_apt
    for package in "$@"; do
        dpkg-query --show --showformat='${db:Status-Abbrev}' "$package" 2>/dev/null | grep -q '^ii' || missing+=("$package")
    done
    [ ${#missing[@]} -eq 0 ] && return
    if [ "$(id -u)" -ne 0 ]; then
        echo "$0: some packages are missing. Run this as root, or first run: sudo apt install ${missing[*]}" >&2
        exit 1
    fi

    echo "Installing packages: ${missing[*]}" >&2
    if ! without_servers apt_install "${missing[@]}"; then
        echo "Could not install these packages, which needs a mirror: ${missing[*]}" >&2
        exit 1
    fi
}

# without_servers COMMAND...
# Runs an installation in which no service starts, and disables those that it has enabled. The lab starts its own servers.
without_servers() (
    etc=${DPKG_ROOT-}/etc policy=${DPKG_ROOT-}/usr/sbin/policy-rc.d
    # Two runs must not replace the policy at once.
    exec 9<"${policy%/*}" && flock 9 || exit
    # A run that was killed has left its policy behind.
    restore_policy "$policy"
    before=$(enabled_services "$etc")
    trap 'disable_new_services "$etc" "$before"; restore_policy "$policy"' EXIT
    trap 'exit 130' INT TERM HUP
    [ ! -e "$policy" ] || mv "$policy" "$policy.before-onemac" || exit
    printf '#!/bin/sh\n# onemac, for the tests\nexit 101\n' >"$policy" && chmod 755 "$policy" && "$@" 9<&-
)

# restore_policy FILE
restore_policy() {
    if grep -qs '^# onemac, for the tests' "$1"; then rm "$1"; fi
    if [ -e "$1.before-onemac" ]; then mv "$1.before-onemac" "$1"; fi
}

# enabled_services ETC: lists the links that enable a systemd unit or an init script. A link to /dev/null masks a unit.
enabled_services() {
    find "$1/systemd" "$1"/rc?.d/S* -type l ! -lname /dev/null 2>/dev/null || true
}

# disable_new_services ETC LINKS: disables all services except those with these links.
disable_new_services() {
    local link
    while read -r link; do
        case $link in
        "$1"/rc?.d/*) mv "$link" "${link%/*}/K${link##*/S}" ;;
        *) rm "$link" ;;
        esac
    done < <(enabled_services "$1" | grep -vxF -e "$2")
    if [ -d "$1/../run/systemd/system" ]; then systemctl daemon-reload || true; fi
}

apt_install() {
    # A fresh machine may be updating itself, and may have no package lists yet.
    local install=(apt-get -qq -o DPkg::Lock::Timeout=600 install -y --no-install-recommends "$@")
    "${install[@]}" --download-only >/dev/null 2>&1 || apt-get -qq update >&2
    DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 "${install[@]}" | sed --unbuffered -n 's/^Setting up/  &/p' >&2
    return "${PIPESTATUS[0]}"
}

# Names the kernel features that the lab needs and this machine lacks, before the build has taken minutes.
need_kernel() {
    local feature command error absent=''
    if ! error=$(unshare --net --mount true 2>&1); then
        echo "$0: cannot create network and mount namespaces ($error). A container must be privileged." >&2
        exit 2
    fi
    while IFS='|' read -r feature command; do
        error=$(unshare --net sh -ec "$command" 2>&1) || absent+=$'\n'"  $feature: ${error%%$'\n'*}"
    done <<'END'
IPv6 (CONFIG_IPV6)|ls /proc/sys/net/ipv6
veth (CONFIG_VETH)|ip link add v0 type veth peer name v1
bridges (CONFIG_BRIDGE)|ip link add b0 type bridge
macvlan (CONFIG_MACVLAN)|ip link add b0 type bridge; ip link add m0 link b0 type macvlan
nftables for bridges (CONFIG_NF_TABLES_BRIDGE)|nft 'table bridge t { chain c { type filter hook forward priority 0; }; }'
the egress hook (CONFIG_NETFILTER_EGRESS)|nft 'table netdev t { chain c { type filter hook egress device lo priority 0; }; }'
rewriting MAC addresses (not possible in a rootless container)|nft 'table netdev t { chain c { ether saddr set 02:00:00:00:00:01; }; }'
nftables jhash (CONFIG_NFT_HASH)|nft 'table inet t { chain c { meta mark set jhash ip saddr mod 2; }; }'
nftables numgen (CONFIG_NFT_NUMGEN)|nft 'table inet t { chain c { meta mark set numgen inc mod 2; }; }'
fwd on egress (CONFIG_NFT_FWD_NETDEV, Linux 5.17)|nft 'table netdev t { chain c { type filter hook egress device lo priority 0; fwd to lo; }; }'
nftables dup (CONFIG_NFT_DUP_NETDEV)|nft 'table netdev t { chain c { dup to lo; }; }'
dup for IPv4 (CONFIG_NFT_DUP_IPV4)|nft 'table ip t { chain c { dup to 192.0.2.1; }; }'
dup for IPv6 (CONFIG_NFT_DUP_IPV6)|nft 'table ip6 t { chain c { dup to 2001:db8::1; }; }'
nftables fib (CONFIG_NFT_FIB_INET)|nft 'table inet t { chain c { fib daddr type local; }; }'
connection tracking (CONFIG_NFT_CT)|nft 'table inet t { chain c { ct state new; }; }'
NAT (CONFIG_NFT_NAT)|nft 'table ip t { chain c { dnat to 192.0.2.1; }; }'
END
    [ -n "$absent" ] || return 0
    echo "$0: the lab needs these kernel features:$absent" >&2
    echo "Load their modules (for a container, on its host), or use a virtual machine with Debian 12 or 13." >&2
    exit 2
}

need_root() {
    if [ "$(id -u)" -ne 0 ]; then
        echo "$0: must be run as root, because it creates network namespaces. Nothing was changed." >&2
        exit 2
    fi
}

need_cargo() {
    # sudo leaves out where rustup has put it, and so may find the distribution's older one.
    local home found
    found=$(command -v cargo || true)
    home=$(getent passwd "${SUDO_USER:-root}" | cut -d: -f6)
    if [[ $found =~ ^((/usr)?/bin/cargo)?$ ]] && [ -x "$home/.cargo/bin/cargo" ]; then
        export PATH="$home/.cargo/bin:$PATH" RUSTUP_HOME="${RUSTUP_HOME:-$home/.rustup}"
    fi
    if ! command -v cargo >/dev/null; then
        echo "$0: cargo was not found. Install Rust first (https://rustup.rs), or use sudo from the account that has it." >&2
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

# Prints how this machine's apt gets at packages: its proxies and certificates.
settings() { apt-config dump | grep -E '^Acquire::(http|https|ftp|Check|Retries|AllowInsecure|ForceIPv)' || true; }

# sources [CODENAME]: lists the files with this machine's apt sources of a Debian release, by default Debian 12.
sources() {
    local file apt=${DPKG_ROOT-}/etc/apt
    for file in "$apt/sources.list" "$apt"/sources.list.d/*.list "$apt"/sources.list.d/*.sources; do
        if [ -f "$file" ] && grep -qE "^(Suites:|deb ).*\\b${1:-bookworm}\\b" "$file"; then echo "$file"; fi
    done
}

# debian_sources CODENAME
# Prints apt sources for a Debian release, on the mirrors that this machine uses for its own. Prints nothing on Ubuntu.
debian_sources() {
    # shellcheck disable=SC2016 # apt expands it
    apt-get indextargets --format 'deb $(REPO_URI) $(CODENAME) main' 'Origin: Debian' |
        sed -En "s/ (bookworm|trixie)(|-updates|-security) main$/ $1\2 main/p" | LC_ALL=C sort -u
}

# need_debian12 WHAT: refuses to go on unless apt can install the packages of Debian 12.
need_debian12() {
    if grep -qsx VERSION_CODENAME=bookworm "${DPKG_ROOT-}/etc/os-release"; then return; fi
    if [ -n "$(sources bookworm)" ]; then return; fi
    echo "$0: $1 needs the kernel of Debian 12, which is not among this machine's apt sources. Nothing was changed." >&2
    echo "Leave that option out, or run this on a temporary Debian 12: test-env/fresh test $1" >&2
    exit 2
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
# Makes a Debian there with nothing but what every Debian has. That is Debian 12, unless DEBIAN_CODENAME names another
# release. Needs the package mmdebstrap, which uses Debian's own mirror if this machine knows none.
bare_debian() {
    local root=$1 codename=${DEBIAN_CODENAME:-bookworm} from=() made
    shift
    made=$(mktemp)
    settings >"$made"
    # On another release, a source that names this one may be a third party's.
    if grep -qsx "VERSION_CODENAME=$codename" "${DPKG_ROOT-}/etc/os-release"; then
        mapfile -t from < <(sources "$codename")
    fi
    [ ${#from[@]} -gt 0 ] || mapfile -t from < <(debian_sources "$codename")
    # shellcheck disable=SC2016 # $1 is an argument of the hook
    mmdebstrap --quiet --mode=root --variant=minbase "$@" \
        --setup-hook="mkdir -p \"\$1/etc/apt/apt.conf.d\" && cp '$made' \"\$1/etc/apt/apt.conf.d/90as-outside\"" \
        --setup-hook='[ ! -d /etc/apt/auth.conf.d ] || cp -a /etc/apt/auth.conf.d "$1/etc/apt/"' \
        "$codename" "$root" "${from[@]}" >&2 || { rm -f "$made"; return 1; }
    rm -f "$made"
}

# declared_alternatives PROGRAMS
# Prints a program and its generic name, such as "/usr/bin/mawk awk", for each choice that update-alternatives would make
# if only these programs were installed. The machine's own choice may belong to another package.
declared_alternatives() {
    local group
    update-alternatives --get-selections | while read -r group _; do
        update-alternatives --query "$group"
    done | awk '
        function offer(name, program) {
            if (!(program in declared) || (name in best && best[name] >= priority)) return
            best[name] = priority
            chosen[name] = program
        }
        function file_name(path) { sub(".*/", "", path); return path }

        NR == FNR { declared[$1]; next }
        $1 == "Link:" { generic = file_name($2); candidate = "" }
        $1 == "Alternative:" { candidate = $2 }
        $1 == "Priority:" { priority = $2 + 0; offer(generic, candidate) }

        # Indented lines are slave links: first their paths, and then their targets for each candidate.
        /^ / && candidate == "" { slave[$1] = file_name($2) }
        /^ / && candidate != "" { offer(slave[$1], $2) }

        END { for (name in chosen) print chosen[name], name }
    ' <(echo "$1") - | sort
}

# declared_path PACKAGE...
# Prints a PATH with the programs of these packages, of what every Debian has (essential and required packages), cargo
# and rustc, and nothing else: a program of a package that nobody declared is not found, on whatever machine.
declared_path() {
    local cache=$MACHINE_CACHE packages programs path link name new
    mapfile -t packages < <(
        dpkg-query --show --showformat='${Essential} ${Priority} ${Package}\n' | sed -n 's/^yes .* //p; s/^no required //p'
        printf '%s\n' "$@"
    )
    programs=$(dpkg-query --listfiles "${packages[@]}" | grep -E '^(/usr)?/s?bin/[^/]+$' | sort -u)
    programs+=$'\n'$(declared_alternatives "$programs")
    install -d -m 755 "$cache" || return
    path=$cache/$(sha256sum <<<"$programs $(command -v cargo rustc)" | cut -c 1-16)
    if [ ! -d "$path" ]; then
        new=$(mktemp -d "$cache/new.XXXXXX")
        chmod 755 "$new"
        while read -r link name; do ln -sf "$link" "$new/$name"; done <<<"$programs"
        for link in cargo rustc; do ln -sf "$(command -v "$link")" "$new/"; done
        # Another run may have made it meanwhile.
        mv -T "$new" "$path" 2>/dev/null || rm -rf "$new"
    fi
    echo "$path"
}

BUILD_PACKAGES=(build-essential pkg-config libnftnl-dev libmnl-dev libssl-dev)
# shellcheck disable=SC2034 # for the scripts that build a kernel
KERNEL_PACKAGES=(bc bison flex xz-utils)
# coreutils: stdbuf, timeout; util-linux: setpriv, chrt, prlimit; mount: mount, umount; iproute2: ip, bridge, ss.
LAB_PACKAGES=(coreutils util-linux mount iproute2 nftables knot knot-dnsutils)
# What any test may run. The default tier gets no others.
TEST_PACKAGES=(conntrack curl dnsmasq-base ethtool hostname iptables iputils-ping nginx openssl procps psmisc python3 python3-minimal)
# The start of a test's name, and the further packages that it needs.
FURTHER_PACKAGES='
addresses::service_interface::rehearsal keepalived
coexistence::containers::              podman crun containernetworking-plugins
coexistence::firewalls::works_behind   ufw firewalld dbus-daemon
coexistence::mixed_host::              podman crun containernetworking-plugins ufw wireguard-tools wireguard-go
coexistence::routing::                 wireguard-tools wireguard-go
firewall_parity::programs::            ufw firewalld dbus-daemon fail2ban
hardened::advice::                     ufw firewalld dbus-daemon
hardened::directors::                  keepalived firewalld dbus-daemon
hardened::keepalived::                 keepalived
harness::dnsperf::                     dnsperf
health::dashboard::                    prometheus
ipvlan::                               keepalived
ipvs::                                 ipvsadm keepalived vsftpd
long_lived::real_servers::             haproxy redis-server redis-tools mariadb-server-core mariadb-client-core nfs-ganesha mosquitto
long_lived::waking::keepalived         keepalived
migration::                            keepalived ipvsadm
network::anycast::                     bird2
network::link_modes::                  openvswitch-switch openvswitch-common
operation::apply::storage::            xfsprogs
operation::monitoring::                prometheus
operation::progress::                  tmux
operation::screenshots::               tmux chromium-headless-shell
quick_start::ftp::                     vsftpd
relay::bgp::                           bird2
servers::applications::                vsftpd lftp tftpd-hpa tftp-hpa memcached openvpn coturn
servers::databases::                   postgresql
servers::examples::                    postfix rsyslog wireguard-tools wireguard-go
servers::nameservers::                 nsd bind9 bind9-utils pdns-server pdns-backend-bind unbound dnsperf
table_matches_ipvsadm                  ipvsadm
traffic::connections::                 dnsperf
unit::                                 systemd
'

# test_packages [TESTS]: lists the packages for the tests that `list_tests` has printed, or for all tests.
test_packages() {
    local words
    printf '%s\n' "${LAB_PACKAGES[@]}" "${TEST_PACKAGES[@]}"
    while read -ra words; do
        if [[ ${#words[@]} -gt 1 && ($# -eq 0 || $1 == *" ${words[0]}"*) ]]; then printf '%s\n' "${words[@]:1}"; fi
    done <<<"$FURTHER_PACKAGES" | sort -u
}
