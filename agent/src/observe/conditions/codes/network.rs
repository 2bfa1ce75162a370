//! Codes for links, switches, routers and firewalls.

codes! {
    NO_CARRIER "no-carrier" ["holds back"]
        { delay: Hold, effect: MayFail, nature: Cause, detection: Fast }
        "The VIP interface has no carrier"
        "The link is down, so this host has stopped serving and the other hosts take over its \
         clients."
        "Check the cable, the switch port and the bond. The host rejoins automatically when the \
         link is back.";

    DATA_PATH_DOWN "data-path-down" ["path", "responder"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "This host's interfaces or rules are not in place"
        "The agent could not set up or restore the interfaces, addresses and rules that VIP \
         traffic needs. This host releases its slices and retries every second."
        "Look at the other warnings and the log for the cause, and run `onemac doctor`. The host \
         rejoins automatically.";

    NOTHING_RECEIVED "nothing-received" ["holds back"]
        { delay: Hold, effect: MayFail, nature: Cause, detection: Fast }
        "The VIP interface receives nothing"
        "The link is up, but no frames arrive from any other machine. This host does not serve, \
         because another host may be serving the same clients."
        "Check the cable, the switch port and the VLAN. The host rejoins automatically when it \
         receives traffic again.";

    VIP_TRAFFIC_NOT_RECEIVED "vip-traffic-not-received" ["unreached"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "VIP traffic may not reach a host"
        "Hosts send each other probes addressed to the cluster MAC, and these do not arrive at a \
         host or are dropped there. If other hosts do receive them, they take over its clients, \
         unless only an input rule of its firewall drops the probes. The host keeps the services \
         that no other can take, and the warning names them. If no host receives the probes, \
         clients may not reach the VIP at all."
        "If the network cannot flood, as on VMware, Hyper-V and OpenStack, use `link: relay`. \
         Otherwise make sure that the switch floods traffic for the cluster MAC to every host's \
         port, and has not learned that address on one port. It learns it if another guest's \
         firewall rejects the flooded packets: on Proxmox, find the port with `bridge fdb`, and \
         change that guest's input policy from REJECT to DROP. Each host also needs its own \
         address of the VIP's IP version on the VIP interface. Finally, check storm control, \
         VLANs, reverse path filtering, and that the firewall allows the gossip port on the VIPs.";

    RELAYED_PACKETS_DROPPED "relayed-packets-dropped" ["relayed packets dropped"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "The network drops relayed packets"
        "With `link: relay`, one host passes clients' packets on to the others. Test packets show \
         that the network drops them, either because they keep the client's source address, or \
         because a stateful firewall does not see the replies. The clients of the other hosts get \
         no reply."
        "Change the platform's setting that the warning names, or run active/standby with `mode: \
         single`, which relays only in a handover. A firewall outside the hosts must admit the \
         test addresses 192.0.0.8 and 100::8 like any client. If a host shapes inbound traffic \
         through an ifb device, exempt the VIPs as for `rules-bypassed`.";

    TRAFFIC_NOT_MOVED "traffic-not-moved" ["traffic not moved"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "VIP traffic still arrives at a host that is out of service"
        "With `link: relay`, a router keeps sending VIP traffic to a host that is drained or \
         stopping. The host relays it, so clients are served, but only for as long as that host is \
         running. In a routed cloud, the floating address points to a standby, which cannot relay, \
         so clients get no reply."
        "Clear the router's ARP and neighbour entries for the VIPs, and let it accept gratuitous \
         ARP. Move any route or floating address that points to the host.";

    LRO_ENABLED "lro-enabled" ["LRO"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "Large receive offload cannot be turned off"
        "With `link: relay`, the agent turns off large receive offload (LRO), because packets that \
         the NIC has merged cannot be relayed. That has failed, so uploads to the other hosts may \
         be very slow."
        "Turn off LRO, which Hyper-V calls receive segment coalescing (RSC), in the driver's or \
         the hypervisor's settings.";

    BRIDGE_FILTERED "bridge-filtered" ["bridge-filtered"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The bridge passes its frames to the IP firewall"
        "The service interface is a bridge, and `bridge-nf-call-iptables` is on, as it is with \
         Docker, Kubernetes and the Proxmox firewall. With `link: relay`, only an active/standby \
         cluster serves there. Guests that reach the network through another bridge of this host, \
         such as Proxmox guests with a firewall, cannot use the VIPs."
        "Turn the setting off if no other software needs it, or use `link: unicast` if the network \
         floods. Until then, keep every service at `mode: single`.";

    GATEWAY_UNREACHABLE "gateway-unreachable" ["router"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Slow }
        "A router does not respond"
        "A next-hop router that used to reply no longer replies to some or all hosts. Clients \
         behind that router may get no replies from those hosts."
        "If only some hosts are affected, check their cables, switch ports and bond members, and \
         use `onemac drain` to move clients away. If all hosts are affected, check the router.";

    NO_DEFAULT_GATEWAY "no-default-gateway" ["no default gateway"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Slow }
        "A host has no working default gateway"
        "Another host's default gateway responds, but this host has no default route for that IP \
         version, or its gateway has never responded. The host keeps its clients, and those behind \
         the router probably get no reply. This is not reported in an agent's first minute, \
         unless the previous agent had reported it."
        "Compare `ip route` and `ip -6 route` with another host, and correct the default route, \
         also in the host's network configuration. `onemac drain` moves its clients away in the \
         meantime.";

    VIP_CONFLICT "vip-conflict" ["shared address taken"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "Another machine or interface has the VIP"
        "A machine outside the cluster answers ARP or neighbour discovery for a VIP, or the VIP is \
         also configured on another interface of this host. Clients may be sent there instead of \
         to the cluster."
        "If keepalived is running, remove any dependency of other units on it, and then stop and \
         disable it. Otherwise remove the VIP from that machine or interface; on a real server, run \
         `onemac realserver apply`. Then clear the router's ARP entry for the VIP.";

    ARP_REPLIES_BLOCKED "arp-replies-blocked" []
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "A host's ARP or NDP replies are dropped"
        "A host's replies for the VIP do not reach the other hosts, usually because of dynamic ARP \
         inspection or a hypervisor's anti-spoofing filter. Another host replies in its place if \
         it can; otherwise clients cannot resolve the VIP."
        "Configure the switch port or hypervisor to allow the cluster MAC for the VIPs.";

    MISDIRECTED_TRAFFIC "misdirected-traffic" ["misdirected"]
        { delay: None, effect: Failing, nature: Cause, detection: Slow }
        "VIP traffic is sent to one host's own MAC"
        "A router or client sends VIP traffic to this host's own MAC address instead of the \
         cluster MAC. This host relays it to the others, but all of those clients lose service if \
         it stops."
        "Clear the ARP and neighbour entries for the VIPs on that machine. A static entry must use \
         the cluster MAC, and no route may point to the VIPs through a single host.";

    PACKET_LOSS "packet-loss" ["loss"]
        { delay: None, effect: Failing, nature: Cause, detection: Slow }
        "A link is losing packets"
        "Some of the probes to or from a host are being lost, so some client traffic is probably \
         lost too. If only full-size probes are lost, the warning says so: a link between the \
         hosts, often a tunnel between hypervisors, has a smaller MTU than their interfaces."
        "Check the cable, the switch port (including its MTU and storm control) and the error \
         counters in `ip -s link`. `onemac drain` moves new clients away from the host in the \
         meantime.";

    MTU_TOO_SMALL "mtu-too-small" ["small MTU"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "Large frames do not reach a host"
        "Small heartbeats reach the host, but frames of more than 500 bytes do not. Large client \
         packets are lost in the same way."
        "Check the MTU of the host's interface and of its switch port.";

    HOST_NOT_ON_SEGMENT "host-not-on-segment" ["no frames"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "A host is not on the same segment"
        "The host is reachable by gossip, but its frames do not arrive on this host's VIP \
         interface. Clients may reach only some of the hosts."
        "Check the switch and VLAN configuration. The VIP interfaces of all hosts must be on one \
         layer 2 segment.";

    RETURN_PATH_LOST "return-path-lost" ["way back of IPv4", "way back of IPv6"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "This host has lost a route or address"
        "This host has lost its default route or an address that it needs to reply to clients of \
         one IP version. The warning is urgent until its clients have moved to other hosts. A \
         restarted agent remembers the loss while another host's default gateway responds, and \
         until it has heard another host."
        "Compare `ip address` and `ip route` with another host and restore what is missing. If the \
         change was intended, make it on every host, and then run `onemac restart` on each. If it \
         is meant for this host alone, make it permanent and reboot the host.";

    GOSSIP_ADDRESS_MISSING "gossip-address-missing" ["gossip address"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "This host has lost its gossip address"
        "The address that the other hosts use to reach this one is no longer configured here. The \
         agent could not start again without it. The warning is urgent while this host has clients."
        "Restore the address before you restart the agent. Use a static address or a DHCP \
         reservation.";

    GOSSIP_REJECTED "gossip-rejected" ["refused datagrams"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Fast }
        "Gossip datagrams are being rejected"
        "Datagrams that are replayed or come from unknown addresses are arriving on the gossip \
         port. They are ignored."
        "Find the sender. If it is a cluster host, make its `gossip` address match the source \
         address that it uses.";

    BACKUP_HEARTBEAT_FAILED "backup-heartbeat-failed" ["beacon", "beacon sending"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "Layer 2 heartbeats cannot be sent or received"
        "Heartbeats can travel both by UDP gossip and directly on the VIP's segment. The second \
         path is not working, so a gossip failure could now cause a split brain."
        "Check the VIP interface with `ip link`: it must be up and have an MTU of at least 1280. \
         The agent keeps retrying.";

    FIREWALL_DROPS_TRAFFIC "firewall-drops-traffic" ["firewall"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "The local firewall drops required traffic"
        "A firewall rule on this host drops gossip, all clients of a service, or the replies to \
         them. A director's input rules count too, and with `nat` its forward rules."
        "Add the rule that the warning suggests. `onemac doctor` lists everything that is \
         blocked.";

    CONNECTIONS_UNTRACKED "connections-untracked" ["notrack"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "A NOTRACK rule hides a service's connections"
        "A firewall rule on this host exempts a service's TCP connections or UDP sessions from \
         conntrack. While clients move between hosts, a host accepts only the connections that \
         conntrack knows, so both old and new connections can fail."
        "Remove the rule that the warning names, and its counterpart for the other direction. On a \
         nameserver, keep NOTRACK for UDP port 53 only.";

    ROUTING_DISABLED "routing-disabled" ["router off"]
        { delay: None, effect: MayFail, nature: Cause, detection: Slow }
        "Clients use a VIP as a gateway, but `router` is off"
        "Packets for other networks are arriving at the cluster MAC. They are dropped, because the \
         cluster is not configured as a router."
        "If the VIP is meant to be a gateway, set `router: true` and enable IP forwarding on every \
         host. Otherwise correct the routes of the clients that send these packets.";

    REVERSE_PATH_FILTER "reverse-path-filter" ["rp_filter"]
        { delay: None, effect: Failing, nature: Cause, detection: Slow }
        "Strict reverse path filtering drops clients"
        "`rp_filter` is 1 on the VIP interface and replies to remote clients are routed through \
         another interface, so the kernel drops the requests of those IPv4 clients. The warning \
         appears while packets for a VIP are being dropped, and ends 10 s after the last one. The \
         host keeps its clients."
        "Set `rp_filter` to 2 for the VIP interface in a file in `/etc/sysctl.d`, or route the \
         clients through that interface.";

    RULES_BYPASSED "rules-bypassed" ["rules bypassed"]
        { delay: None, effect: Failing, nature: Cause, detection: Slow }
        "VIP traffic bypasses onemac's rules"
        "Frames for the VIPs arrive, but skip the nftables ingress hook. That happens if a tc \
         filter passes them through an ifb device, as wondershaper, SQM and tcconfig do to shape \
         inbound traffic. With flooding, the host drops them. If that includes the delivery probes, \
         its clients move to the hosts without that fault. In relay mode, a receiver serves all \
         clients itself, whatever its health checks say."
        "Put filters without an action in front of the one that redirects: for ARP, for ICMPv6 \
         and for each VIP, such as `tc filter add dev eth0 parent ffff: pref 1 protocol ip u32 \
         match ip dst 192.0.2.80 flowid :1`. Or limit the rate with tc's `police` action, which \
         needs no ifb device.";
}
