# Sourced by the scripts that boot a machine under systemd: h1, one of two hosts on a bridge. The other is an agent in a
# network namespace, and the clients are in a third. Everything is in the mount namespace of the script and goes with it.
# The script makes the file system of the machine at "$root" and says with `point` what must hold.
# shellcheck shell=bash disable=SC2034 # the scripts use what is set here

vip=192.0.2.53
p=om${0##*/}$$ dir=$(mktemp -d) broken=0 systemd='' outer='' second='' client='' others='' asking=''
cgroup=$(sed -n 's/^cgroup2 \([^ ]*\) .*/\1/p' /proc/self/mounts | head -n 1)
finish() {
    local pid
    for pid in $client $second $others $asking $systemd; do kill -KILL "$pid" 2>/dev/null; done
    [ -z "$outer" ] || wait "$outer" 2>/dev/null
    for n in switch h2 client; do ip netns del "$p$n" 2>/dev/null; done
    # The agent's cgroups, the deepest first.
    [ ! -d "$cgroup/$p" ] || find "$cgroup/$p" -depth -type d -exec rmdir {} + 2>/dev/null
    umount -R "$dir/machine" 2>/dev/null
    rm -rf --one-file-system "$dir"
}
trap finish EXIT
trap 'exit 130' INT
trap 'exit 143' TERM HUP
in_() { ip netns exec "$p$1" "${@:2}"; }
# A command on the booted machine.
on_h1() { nsenter --target "$systemd" --mount --uts --ipc --net --pid --cgroup --root --wd=/ env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin "$@"; }
show() { on_h1 systemctl show --property "$1" --value onemac; }
logs() {
    on_h1 journalctl --no-pager --lines 25 --unit onemac 2>/dev/null | sed 's/^/        journal: /'
    log_of h2
}
. test-env/lib/points.sh
is() { [ "$1" = "$2" ] || { echo "it is $1, not $2"; return 1; }; }
state() { is "$(show ActiveState)" "$1"; }
# shares H1 H2: how many slices h2 says that each has
shares() {
    is "$(in_ h2 "$ONEMAC_BIN" status --json --run-dir "$dir/h2" | tr -d ' \n' | grep -oE '"slices":\{[^}]*' | grep -oE '"default":[0-9]+' | cut -d: -f2 | tr '\n' ' ')" "$* "
}

root=$dir/machine/root
mkdir "$dir/machine" "$dir/h2"

# --- what is on the machine -----------------------------------------------------------------------------

# Gives the machine this one's files, but none of its services. Sets `etc` to its directory of units.
overlay_machine() {
    local unit
    mount -t tmpfs -o mode=755 machine "$dir/machine"
    mkdir "$dir/machine/upper" "$dir/machine/work" "$root"
    mount -t overlay -o "lowerdir=/,upperdir=$dir/machine/upper,workdir=$dir/machine/work" overlay "$root" || return
    etc=$root/etc/systemd/system
    rm -rf "$etc"/*.wants "$etc"/*.requires "$root"/etc/rc?.d/* "$root/etc/fstab"
    ln -sf /lib/systemd/system/multi-user.target "$etc/default.target"
    for unit in systemd-logind getty.target systemd-udevd systemd-tmpfiles-setup systemd-update-utmp; do
        case $unit in *.target) ;; *) unit=$unit.service ;; esac
        ln -sf /dev/null "$etc/$unit"
    done
    mkdir -p "$root/etc/onemac"
    echo h1 >"$root/etc/hostname"
}
# Every byte comes back.
echo_server() {
    local etc=$root/etc/systemd/system
    mkdir -p "$etc/sockets.target.wants"
    printf '%s\n' '[Socket]' ListenStream=0.0.0.0:7 Accept=yes >"$etc/echo.socket"
    printf '%s\n' '[Service]' ExecStart=/bin/cat StandardInput=socket >"$etc/echo@.service"
    ln -s ../echo.socket "$etc/sockets.target.wants/"
}
# What is told of events; h2 has none.
listener() {
    mkdir -p "$root/usr/local/sbin"
    printf '%s\n' '#!/bin/sh' 'cat >>/run/onemac/told' >"$root/usr/local/sbin/told"
    chmod 755 "$root/usr/local/sbin/told"
}

# definition WEIGHT: of h1; the same for both hosts.
definition() {
    cat >"$root/etc/onemac/cluster.yaml" <<END
cluster: booted
secret_file: secret.key
vips: [$vip]
xdp: ${xdp-off}
# Not the default, which a busy machine may not keep: what is tried here is the unit.
timing: { heartbeat: 300ms, lease: 10s }
hosts:
  - { name: h1, gossip: 192.0.2.11:7946, interface: eth0, weight: $1 }
  - { name: h2, gossip: 192.0.2.12:7946, interface: eth0 }
on_event: [/usr/local/sbin/told]
services:
  # A host whose check fails has no share: the unit lets the agent run a command as another user.
  - { name: default, check: { type: exec, interval: 3s, timeout: 3s, command: [/bin/sh, -c, 'test "\$(id -u)" = 65534'] } }
END
    cp -p "$root"/etc/onemac/* "$dir/"
}

# --- booting it -----------------------------------------------------------------------------------------

# shellcheck disable=SC2016 # its own variables
enter='
mount -t proc proc "$1/proc"
mount -t sysfs -o ro sysfs "$1/sys"
mount -t cgroup2 cgroup2 "$1/sys/fs/cgroup"
mount -t tmpfs -o mode=755 dev "$1/dev"
for device in null zero full random urandom tty; do
    : >"$1/dev/$device"
    mount --bind "/dev/$device" "$1/dev/$device"
done
mkdir "$1/dev/pts" "$1/dev/shm"
mount -t devpts -o newinstance,ptmxmode=666 devpts "$1/dev/pts"
ln -s pts/ptmx "$1/dev/ptmx"
: >"$1/dev/console"
mount --bind "$2" "$1/dev/console"
mount -t tmpfs -o mode=755 run "$1/run"
mount -t tmpfs -o mode=1777 tmp "$1/tmp"

ip link set lo up
cd "$1"
mount --move . /
exec chroot . env -i container=other PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd --log-target=console
'
boot() {
    : >"$dir/console"
    mkdir -p "$cgroup/$p/$1"
    # The shell that becomes unshare goes into the cgroup first: that is the root of all that systemd makes.
    (
        echo 0 >"$cgroup/$p/$1/cgroup.procs"
        exec unshare --mount --pid --net --uts --ipc --cgroup --fork --kill-child \
            bash -c "$enter" enter "$root" "$dir/console"
    ) >"$dir/boot.log" 2>&1 </dev/null &
    outer=$!
    until_ 30 grep -q . "/proc/$outer/task/$outer/children" || { cat "$dir/boot.log"; return 1; }
    read -r systemd <"/proc/$outer/task/$outer/children"
    until_ 60 on_h1 systemctl is-active basic.target || { cat "$dir/boot.log" "$dir/console"; return 1; }
}
plug_h1() {
    in_ switch ip link add h1 type veth peer name new
    in_ switch ip link set new netns "$systemd" && in_ switch ip link set h1 master br0 up
    on_h1 ip link set new address 02:00:00:00:01:01 name eth0 && on_h1 ip link set eth0 up
}

start_h2() {
    ip netns exec "${p}h2" "$ONEMAC_BIN" run --config "$dir/cluster.yaml" --host h2 --run-dir "$dir/h2" >>"$dir/h2.log" 2>&1 &
    second=$!
}
# The bridge, the clients and h2 with its agent.
neighbours() {
    local n
    for n in switch h2 client; do
        ip netns add "$p$n"
        in_ "$n" ip link set lo up
    done
    in_ switch ip link add br0 type bridge
    in_ switch ip link set br0 up
    for n in 1:client 2:h2; do
        in_ switch ip link add "${n#*:}" type veth peer name eth0 address "02:00:00:00:02:0${n%:*}" netns "$p${n#*:}"
        in_ switch ip link set "${n#*:}" master br0 up
        in_ "${n#*:}" ip link set eth0 up
    done
    in_ h2 ip address add 192.0.2.12/24 dev eth0
    for n in $(seq 100 119); do in_ client ip address add "192.0.2.$n/24" dev eth0; done
    start_h2
}

# A client of h1 that stays connected: its address is the first whose slice is h1's.
connect() {
    for n in $(seq 100 119); do
        mine=192.0.2.$n
        [ "$(on_h1 onemac owner "$mine" --json | tr -d ' \n' | sed 's/.*"owner":"\([^"]*\)".*/\1/')" != h1 ] || break
    done
    in_ client ip route add "$vip/32" dev eth0 src "$mine"
    coproc TALK { exec ip netns exec "${p}client" bash -c 'exec 3<>/dev/tcp/'$vip'/7 || exit
        while read -r word; do echo "$word" >&3; IFS= read -r -t 20 back <&3 || exit; echo "$back"; done'; }
    client=$TALK_PID
}
talk() {
    local back=
    # A client that has ended has no pipes any more.
    echo "$1" >&"${TALK[1]-}" && IFS= read -r -t 30 back <&"${TALK[0]-}"
    is "$back" "$1"
}
