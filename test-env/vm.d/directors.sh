# Directors, real servers, and clients behind a router, as network namespaces, for scripts that run in the virtual machine.
# To be sourced; everything ends with the script.
modprobe -q ip_vs 2>/dev/null
if [ -z "${VM_BIN-}" ] || { [ -z "${without_ipvs-}" ] && [ ! -e /proc/net/ip_vs ]; }; then
    echo "$0: this needs a kernel with IPVS, in the virtual machine: test-env/vm -- $0 $*" >&2
    exit 2
fi
# The kernel replays a whole nftables transaction for each module that it has to load, which takes minutes under emulation.
modprobe -qa macvlan sch_ingress cls_bpf act_pedit nf_conntrack_netlink nft_{chain_nat,ct,dup_netdev,fib_inet,fwd_netdev,hash,limit,nat,numgen,reject_inet} 2>/dev/null
onemac=test-env/vm.d/patient
p=lvs$$ dir=$(mktemp -d) broken=0 setup='' all=()
declare -A agent web

# in_ MACHINE COMMAND...; ips MACHINE LINE...: commands of ip. Each by few processes: to start one takes long here.
in_() { if [ "$2" = ip ]; then ip -n "$p$1" "${@:3}"; else ip netns exec "$p$1" "${@:2}"; fi; }
ips() { printf '%s\n' "${@:2}" | ip -n "$p$1" -batch -; }
end() {
    local pid n
    for pid in "${agent[@]}"; do kill -KILL "$pid" && wait "$pid"; done 2>/dev/null
    # nginx ends its workers only if it is told to end.
    for pid in "${web[@]}"; do kill -CONT "$pid"; kill -TERM "$pid" && wait "$pid"; done 2>/dev/null
    agent=() web=()
    for n in "${all[@]}"; do ip netns del "$p$n"; done 2>/dev/null
    all=()
    rm -rf "${dir:?}"/*
}
trap 'end; rm -rf "$dir"' EXIT
trap 'exit 130' INT TERM HUP
trap '' PIPE
logs() { for n in "${!agent[@]}"; do log_of "$n"; done; }
. test-env/lib/points.sh

machine() { # machine NAME [BRIDGE ADDRESS/LENGTH]...: with a card in each bridge
    local name=$1 card=0 ports=() cards=()
    ip netns add "$p$name"
    all+=("$name")
    [ -n "${ipv6-}" ] || in_ "$name" sysctl -qw net.ipv6.conf.default.disable_ipv6=1 net.ipv6.conf.all.disable_ipv6=1
    shift
    while [ $# -gt 0 ]; do
        ports+=("link add $name$card type veth peer name eth$card netns $p$name" "link set $name$card master $1 up")
        cards+=("link set eth$card up" "address add $2 dev eth$card")
        card=$((card + 1))
        shift 2
    done
    ips switch "${ports[@]}"
    ips "$name" "link set lo up" "${cards[@]}"
}
# network ROUTER/LENGTH: a switch, and clients with 1,000 addresses behind a router that has this address
network() {
    ip netns add "${p}switch"
    all+=(switch)
    in_ switch sysctl -qw net.ipv6.conf.default.disable_ipv6=1
    ips switch "link add "{lan,inside,outside}" up type bridge"
    machine router lan "$1" outside 198.51.100.1/24
    in_ router sysctl -qw net.ipv4.ip_forward=1
    in_ router ip route add 198.18.0.0/22 via 198.51.100.2
    machine client outside 198.51.100.2/24
    in_ client ip route add local 198.18.0.0/22 dev lo
    in_ client ip route add default via 198.51.100.1
}
serve() { # serve MACHINE PORT...: Debian's nginx, which says whose it is, and has 60,000 bytes at /large; they fit into its socket
    local name=$1 listen='' port
    shift
    for port; do listen+="listen $port sndbuf=128k; ${ipv6:+listen [::]:$port; }"; done
    [ -e "$dir/large" ] || printf '%60000s' '' >"$dir/large"
    cat >"$dir/$name.conf" <<END
user root; pid $dir/$name.pid; error_log stderr; worker_rlimit_nofile 4000; events { worker_connections 2000; }
http { access_log off; keepalive_timeout 1h; client_body_temp_path $dir; proxy_temp_path $dir; fastcgi_temp_path $dir; uwsgi_temp_path $dir;
       scgi_temp_path $dir; server { $listen location / { return 200 "$name\n"; } location /large { root $dir; } } }
END
    ip netns exec "$p$name" nginx -e stderr -c "$dir/$name.conf" -g 'daemon off;' 2>"$dir/$name.web" & web[$name]=$!
}
ftp() { # ftp MACHINE [SETTING...]: Debian's vsftpd, with a file for everybody
    mkdir -p "$dir/ftp-$1" "$dir/empty"
    echo "$1" >"$dir/ftp-$1/motd"
    chmod 755 "$dir" "$dir/ftp-$1"
    printf '%s\n' "${@:2}" >"$dir/$1.vsftpd"
    cat >>"$dir/$1.vsftpd" <<END
listen=YES
background=NO
anonymous_enable=YES
anon_root=$dir/ftp-$1
secure_chroot_dir=$dir/empty
seccomp_sandbox=NO
connect_from_port_20=YES
END
    ip netns exec "$p$1" vsftpd "$dir/$1.vsftpd" & web[ftp-$1]=$!
}
# prepare MACHINE SERVICE: as an operator prepares a real server
prepare() { in_ "$1" "$onemac" realserver apply "$dir/cluster.yaml" --service "$2" --run-dir "$dir/$1"; }
serving() { in_ "$1" "$onemac" status --check --run-dir "$dir/$1"; }
start_agent() { # start_agent HOST
    mkdir -p "$dir/$1"
    ip netns exec "$p$1" "$onemac" run --config "$dir/cluster.yaml" --host "$1" --run-dir "$dir/$1" 2>>"$dir/$1.log" &
    agent[$1]=$!
}
direct() { # direct HOST...: starts these agents, and waits until they serve
    local n
    for n; do start_agent "$n"; done
    for n; do point "$n serves" until_ 90 serving "$n"; done
}
ended() { # ended HOST: its agent leaves in order
    kill -TERM "${agent[$1]}"
    wait "${agent[$1]}"
    unset "agent[$1]"
}
killed() { # killed HOST
    kill -KILL "${agent[$1]}"
    wait "${agent[$1]}" 2>/dev/null
    unset "agent[$1]"
}
# The table of a machine, without counters.
table() { in_ "$1" ipvsadm -Ln | sed 's/ *[0-9]* *[0-9]* *$//'; }
# same MACHINE: its table is that of the commands on standard input
same() {
    local line
    ip netns add "${p}typed"
    in_ typed ip link set lo up
    while read -r line; do in_ typed $line || return; done
    table typed >"$dir/typed"
    table "$1" >"$dir/made"
    ip netns del "${p}typed"
    diff "$dir/typed" "$dir/made"
}
# get CLIENT=URL...: what each client gets, a line each. By one process: to start one takes long here.
get() {
    local one args=() lines
    for one; do
        args+=(${args:+--next} -sS -g -m 40 --retry 2 --retry-all-errors --interface "host!${one%%=*}" "${one#*=}")
    done
    lines=$(in_ client curl "${args[@]}")
    echo "$lines"
    [ "$(wc -l <<<"$lines")" -eq $# ]
}
# asked ADDRESS:PORT COUNT SERVER...: so many clients are answered, and by all of these servers
asked() {
    local n name said all=()
    for n in $(seq "$2"); do all+=("198.18.0.$n=http://$1/"); done
    said=$(get "${all[@]}") || { echo "$said"; return 1; }
    sort <<<"$said" | uniq -c
    for name in "${@:3}"; do grep -qx "$name" <<<"$said" || { echo "$name served nobody"; return 1; }; done
}
begin() { # begin SET-UP ROUTER
    setup=$1
    network "$2"
    cp "examples/lvs/$1.yaml" "$dir/cluster.yaml"
    "$onemac" keygen "$dir/secret.key"
}
# A director dies; the other one serves everybody, and so do both when it is back.
death() { # death ADDRESS:PORT SERVER...
    killed d1
    point "d1's agent is killed: d2 serves everybody" until_ 60 asked "$1" 8 "${@:2}"
    point "onemac clean on d1" in_ d1 "$onemac" clean --run-dir "$dir/d1"
    point "leaves no virtual service" bash -c "! ip netns exec ${p}d1 ipvsadm -Sn | grep ."
    direct d1
    point "both serve everybody" asked "$1" 8 "${@:2}"
}
# hold ADDRESS PORT[,PORT...] COUNT: keeps so many connections to each port, each from another client; asked once, each has an answer
hold() {
    [ -e "$dir/ask" ] || mkfifo "$dir/ask"
    : >"$dir/answers"
    ip netns exec "${p}client" bash "$(dirname "${BASH_SOURCE[0]}")/hold" "$@" <"$dir/ask" >"$dir/answers" 2>&1 &
    web[hold]=$!
    exec 9>"$dir/ask"
    answers 0
}
# answers BROKEN: all connections that are held are asked again; at most so many are broken, and the others have the same server
answers() {
    local lines first last n lost=0
    lines=$(wc -l <"$dir/answers")
    echo >&9 && until_ 300 more_lines "$lines" || { cat "$dir/answers"; return 1; }
    read -ra first <"$dir/answers"
    read -ra last < <(tail -n 1 "$dir/answers")
    echo "${last[*]}"
    for n in "${!first[@]}"; do [ "${first[n]}" = "${last[n]}" ] && [ "${last[n]}" != none ] || lost=$((lost + 1)); done
    echo "$lost of ${#first[@]} broken"
    [ ${#first[@]} -gt 0 ] && [ $lost -le "$1" ]
}
more_lines() { [ "$(wc -l <"$dir/answers")" -gt "$1" ]; }
release() {
    # Others may have inherited the other end.
    echo end >&9
    exec 9>&-
    wait "${web[hold]}"
    unset 'web[hold]'
}
# many_clients ADDRESS: connections to it come from 1,000 clients in turns, where the client does not choose
many_clients() {
    in_ client nft -f - <<END
table ip clients { chain out { type nat hook postrouting priority srcnat; ip saddr 198.51.100.2 ip daddr $1 \
    snat to numgen inc mod 1000 map { $(for n in {0..999}; do echo "$n : 198.18.$((n / 250)).$((n % 250 + 1)),"; done) }; }; }
END
}
