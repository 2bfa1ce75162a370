# shellcheck shell=bash
# Hosts with nginx, and clients behind a router, as network namespaces in the virtual machine. Source it from the root of the
# checkout. Everything ends with the script.
if [ -z "${VM_BIN-}" ]; then
    echo "$0: this runs in the virtual machine, as its first lines describe" >&2
    exit 2
fi

# The kernel replays a whole nftables transaction for each module that it has to load, which takes minutes under emulation.
modprobe -qa macvlan sch_ingress cls_bpf act_pedit nf_conntrack_netlink nft_{chain_nat,ct,dup_netdev,fib_inet,fwd_netdev,hash,limit,nat,numgen,reject_inet} 2>/dev/null

onemac=$ONEMAC_BIN
prefix=vm$$
dir=$(mktemp -d)
broken=0
namespaces=()
declare -A agent web

finish() {
    local pid name
    for pid in "${agent[@]}"; do kill -KILL "$pid" && wait "$pid"; done 2>/dev/null
    # SIGKILL would leave nginx's workers running.
    for pid in "${web[@]}"; do kill -TERM "$pid" && wait "$pid"; done 2>/dev/null
    for name in "${namespaces[@]}"; do ip netns del "$prefix$name"; done 2>/dev/null
    rm -rf "$dir"
}
trap finish EXIT
trap 'exit 130' INT TERM HUP

logs() {
    local name
    for name in "${!agent[@]}"; do log_of "$name"; done
}
# shellcheck source=test-env/lib/points.sh
. test-env/lib/points.sh

# in_ MACHINE COMMAND...
in_() { ip netns exec "$prefix$1" "${@:2}"; }

# ips MACHINE LINE...: runs commands of ip in one process, because starting a process takes long here.
ips() { printf '%s\n' "${@:2}" | ip -n "$prefix$1" -batch -; }

add_namespace() {
    ip netns add "$prefix$1"
    namespaces+=("$1")
    in_ "$1" sysctl -qw net.ipv6.conf.default.disable_ipv6=1 net.ipv6.conf.all.disable_ipv6=1
}

# plug MACHINE INTERFACE BRIDGE ADDRESS/LENGTH
plug() {
    ips switch "link add $1-$2 type veth peer name $2 netns $prefix$1" "link set $1-$2 master $3 up"
    ips "$1" "link set lo up" "link set $2 up" "address add $4 dev $2"
}

# add_host NAME ADDRESS: a host on the LAN, 192.0.2.0/24, whose namespace exists already.
add_host() {
    plug "$1" eth0 lan "$2/24"
    ips "$1" "route add default via 192.0.2.1"
}

# Creates a switch, a router, and the machine `client` behind it, which has 198.18.0.0/22.
add_network() {
    local name
    for name in switch router client; do add_namespace "$name"; done
    ips switch "link add "{lan,outside}" up type bridge"

    plug router eth0 lan 192.0.2.1/24
    plug router eth1 outside 198.51.100.1/24
    in_ router sysctl -qw net.ipv4.ip_forward=1
    ips router "route add 198.18.0.0/22 via 198.51.100.2"

    plug client eth0 outside 198.51.100.2/24
    ips client "route add local 198.18.0.0/22 dev lo" "route add default via 198.51.100.1"
}

# serve HOST PORT...: starts an nginx that responds with the host's name.
serve() {
    cat >"$dir/$1.conf" <<END
user root; pid $dir/$1.pid; error_log stderr; events { }
http { access_log off; client_body_temp_path $dir; proxy_temp_path $dir; fastcgi_temp_path $dir; uwsgi_temp_path $dir;
       scgi_temp_path $dir; server { $(printf 'listen %s; ' "${@:2}") return 200 "$1\n"; } }
END
    ip netns exec "$prefix$1" nginx -e stderr -c "$dir/$1.conf" -g 'daemon off;' 2>"$dir/$1.web" &
    web[$1]=$!
}

# start_agent HOST
start_agent() {
    mkdir -p "$dir/$1"
    ip netns exec "$prefix$1" "$onemac" run --config "$dir/cluster.yaml" --host "$1" --run-dir "$dir/$1" 2>>"$dir/$1.log" &
    agent[$1]=$!
}

# end_agent HOST SIGNAL
end_agent() {
    kill "-$2" "${agent[$1]}"
    wait "${agent[$1]}" 2>/dev/null
    unset "agent[$1]"
}
