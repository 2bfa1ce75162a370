//! Codes for services, health checks and director mode.

codes! {
    SERVICE_UNHEALTHY "service-unhealthy" ["ill"]
        { delay: OwnKind, effect: Harmless, nature: Cause, detection: Fast }
        "A health check is failing"
        "The service's health check is failing on a host, or has failed so often that the service \
         is held down there. The host's clients move to healthy hosts, and move back when the \
         check passes. If no host is healthy, the warning is urgent, and the service's \
         `all_failed` setting decides whether the unhealthy hosts keep serving."
        "The warning includes the check's error. Check that the service is running on that host \
         and that no local firewall rule blocks it. It must listen on the wildcard address, or on \
         the VIP with `ip_nonlocal_bind` set.";

    HOST_FAILS_CLIENTS "host-fails-clients" ["fails clients"]
        { delay: Short, effect: MayFail, nature: Symptom, detection: Slow }
        "One host serves far fewer clients than its peers"
        "Clients try to reach a port on one host and are not served, while the other hosts serve \
         theirs. A client counts as served when its TCP handshake completes or it is sent a UDP \
         reply. The warning counts slices, each of which stands for one or more clients. It does \
         not know the cause, and moves no clients. It ends when the host serves its share again \
         or is drained, or after a quarter of an hour with too few clients to tell."
        "Run `onemac doctor` on that host. `onemac drain --host NAME` moves the clients to the \
         other hosts, but test first if you can, because the tests need clients. If `doctor` finds \
         nothing, deal with any other warning about that host. Then run these commands there and \
         on a healthy host, and compare. `onemac clients` lists addresses to use as CLIENT.\n\
         - `ss -lntup` lacks the port: the server does not listen on it, although the check passes \
         on another.\n\
         - `tcpdump -ni INTERFACE port PORT` shows no requests: an ACL on the switch port or a \
         security group drops them.\n\
         - `nft list ruleset` or `fail2ban-client banned` differs: a firewall rule drops them, or \
         fail2ban runs on this host alone.\n\
         - `conntrack -L --dst-nat | grep UNREPLIED` shows clients: a stale port mapping sends \
         them to a container that is gone.\n\
         - `ip route get CLIENT` shows another interface: strict reverse-path filtering drops \
         them. Look at the sysctl `rp_filter`, and for `fib` or `rpfilter` in the firewall.\n\
         - `ip route get CLIENT from VIP` fails or shows another interface: a policy rule or a \
         VPN's route takes the replies.\n\
         - `ip neighbour show nud permanent` lists the router: its static ARP entry may be out of \
         date.\n\
         - `tcpdump -ni INTERFACE host CLIENT` shows requests but no replies: the server may \
         ignore clients from other networks, as dnsmasq does with `local-service`.";

    ZONE_BEHIND "zone-behind" ["zone behind"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Slow }
        "A host serves an old version of a DNS zone"
        "The serial that a host's SOA check receives has not changed for five minutes, while a \
         peer that once had the same version has had a newer one for as long. The host keeps its \
         clients, which get old answers. Hosts that sign or number the zone independently are not \
         compared."
        "Refresh the zone on that host, for example with `knotc zone-refresh` or `rndc refresh`, \
         and look for a failed transfer in the server's log. A NOTIFY over TCP, which Knot sends, \
         reaches only one host through a VIP, so let the primary notify each host's own address. \
         `onemac drain --host NAME` moves the clients meanwhile.";

    SERVICE_OVERLOADED "service-overloaded" ["overloaded"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "A server does not keep up with its clients"
        "For several seconds, the server on a host has been dropping requests or has been too \
         busy to answer its health check in time, or the service's `load_signal` command has \
         reported overload. The warning says whether other hosts have room, and whether a single \
         client is the likely cause. It is urgent once a host has lost over 10 % of its requests, \
         or all serving hosts have been overloaded, for a minute."
        "If other hosts have room, set `balance: load` for the service or adjust the weights. \
         Otherwise add capacity or reduce the load. If a UDP server drops requests only in short \
         bursts, enlarge its receive buffer. If the warning suspects a single client, find it with \
         `onemac clients` and limit its rate.";

    LOAD_SIGNAL_MISSING "load-signal-missing" ["load-signal"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "The load of a service is unknown"
        "The service's `load_signal` command fails or prints no percentage, or the service has \
         `balance: load` and the agent finds none of its sockets. The host gradually returns to \
         its configured weight."
        "Make the command exit with status 0 and print a whole number from 0 to 100. A server in \
         a container with its own network needs such a command.";

    SERVICE_UNSERVED "service-unserved" ["served by no host"]
        { delay: Short, effect: Failing, nature: Cause, detection: Fast }
        "No host is serving a service"
        "Every host is down, unhealthy or otherwise excluded from the service, so its clients get \
         no reply."
        "`onemac status` shows the reason for each host. Put a host back in service with `onemac \
         resume` or `onemac weight`, or fix the service on one of them.";

    TWO_PRIMARIES "two-primaries" ["two primaries"]
        { delay: Short, effect: Failing, nature: Cause, detection: Slow }
        "A service has two primaries"
        "A role check has passed on the active host and on another for over 30 s, so one \
         of them has outdated data. The other host is barred: it gets no clients, even if the \
         active host fails. onemac cannot know which copy is current, so the active host may \
         be the former primary."
        "Compare the two servers. If the barred host is outdated, stop its server or make it a \
         replica. The bar ends when its check fails while another host is active. If it is \
         current, run `onemac switchover` to that host, and stop the other server. If the check \
         is meant to pass on several replicas, give it `role: replica`.";

    AWAITING_LAST_ACTIVE "awaiting-last-active" ["last active host"]
        { delay: Short, effect: Failing, nature: Cause, detection: Fast }
        "A host waits for the last active host after a boot"
        "No host serves a service that has a check with `role: true`. A host that has booted may \
         have outdated data, so it takes over by itself only if it was the last active host, and \
         only when it has heard from all other hosts of the service."
        "Start the hosts that the warning names, and the server on the last active one. To use the \
         waiting host instead, make sure that no other server runs as a primary, promote this one \
         if it is a replica, and run `onemac switchover` to its host. If a failover manager \
         chooses the primary, give the check `role: managed`.";

    LAST_RESORT "last-resort" ["last resort"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Fast }
        "A drained host is still serving"
        "A host that is drained, has weight 0 or is shutting down keeps serving because no other \
         host can take its clients. Stopping it would cause an outage. In an active/standby \
         service without `preempt`, a drained host that has become active stays so when the others \
         return, because it may have the newest data."
        "Start another host, put one back in service with `onemac resume` or `onemac weight`, or \
         fix the service on one of them. If the host has become active, resume it, or move the \
         service with `onemac switchover` or another `onemac drain`.";

    ROLE_HOOK_FAILED "role-hook-failed" ["role_hooks"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "A role hook has failed"
        "A command in a service's `role_hooks` failed or timed out when this host took on its \
         current role, or one with `kill: false` is still running after ten minutes. The role has \
         changed regardless, so the host may be active without its server running, or the other \
         way round."
        "Fix the cause. On a host that is serving, `onemac restart` then runs the hooks again. \
         Otherwise run the command by hand. The warning is cleared when the service's hooks next \
         succeed.";

    SERVICE_ADDRESS_FAILED "service-address-failed" ["addresses"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "One of a service's addresses does not work"
        "Another machine or another program on this host uses one of a service's `addresses`, or \
         the agent cannot add or remove it. Clients of that address may get no reply. The service \
         does not fail over because of this."
        "The warning names the address and the cause. Look for a keepalived that is still running, \
         and for the address in the host's own network configuration.";

    SERVICE_ROUTE_FAILED "service-route-failed" ["service routes"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "A service's route cannot be added"
        "The active host of a service cannot add one of its `routes`. Traffic for that \
         destination takes another route, or is dropped. The service does not fail over because \
         of this."
        "The warning names the route and the cause. Its interface must be up, and its next hop \
         must be in the subnet of one of the host's or the service's addresses.";

    SERVER_SETUP "server-setup" []
        { delay: Never, effect: Note, nature: Cause, detection: Fast }
        "A local server or setting does not suit the VIP"
        "A server on this host is not listening on the VIP or would reply from the wrong source \
         address, or a conntrack timeout is too short for idle connections to survive a handover."
        "Change the setting that the note names. `onemac doctor` runs the same checks.";

    CONNECTIONS_FROM_VIP "connections-from-vip" ["connections-from-vip"]
        { delay: None, effect: MayFail, nature: Cause, detection: Slow }
        "Outgoing connections from a VIP fail"
        "A program on a host keeps opening TCP connections with a VIP as their source address. \
         The replies go to the host that owns the remote address, so the connections time out on \
         every other host. The warning ends two minutes after the last such attempt was seen. UDP \
         and SNAT to a VIP have the same problem, but are not detected."
        "Find the program with `ss -tnp state syn-sent`, and let it connect from the host's own \
         address. For Postfix, set `inet_interfaces = all` and `smtp_bind_address = 0.0.0.0`. For \
         HAProxy, remove `source`. If the remote end needs the VIP as the source, make the whole \
         address active/standby: give the service `mode: single`, and list `{ name: default, \
         follows: SERVICE }` unless the file has it already.";

    REAL_SERVER_UNHEALTHY "real-server-unhealthy" ["ill"]
        { delay: OwnKind, effect: Harmless, nature: Cause, detection: Fast }
        "A real server is unhealthy"
        "In director mode, a real server's health check is failing on this director. New \
         connections go to the other real servers until it recovers."
        "The warning includes the check's error. Check the real server, and run `onemac backend \
         list` to see the state of the others.";

    IPVS_UPDATE_FAILED "ipvs-update-failed" ["ipvs"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The IPVS table cannot be updated"
        "The agent could not make the kernel's IPVS table match the configuration and the health \
         checks. Connections may go to the wrong real servers, or fail. The agent keeps retrying."
        "Inspect the table with `ipvsadm -Ln`. Check that the `ip_vs` modules are available and \
         that no other program manages the same virtual services.";

    IPVS_TIMEOUTS_NOT_SET "ipvs-timeouts-not-set" ["ipvs-timeouts"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The IPVS timeouts were not applied"
        "IPVS has one set of timeouts for the whole host. The agent does not change them while \
         virtual services of other programs exist, so idle connections expire after the existing \
         timeouts instead of `ipvs_timeouts`."
        "Remove the other virtual services, or remove `ipvs_timeouts` from the configuration.";

    IPVS_SYNC_FAILED "ipvs-sync-failed" ["ipvs-sync"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "IPVS connection synchronisation is not running"
        "The agent could not start the IPVS sync daemon. The other directors do not learn this \
         host's connections, which will break if it fails."
        "Check the `sync` section of the configuration, and stop any sync daemon that another \
         program has started. The agent keeps retrying.";

    REPLICATION_FULL "replication-full" ["shared connections"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The directors cannot share all connections with each other"
        "After a change of the real servers, the directors tell each other about the connections \
         and persistent clients that stay on their former server. There are more of these than \
         fit. They keep working, but some would break if their director failed or was drained."
        "Do not drain or stop a director until the warning clears, which it does once enough of \
         these connections have closed. In future, change fewer real servers at a time.";

    SNAT_PORTS_EXHAUSTED "snat-ports-exhausted" ["snat ports"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The director is running out of source ports for a real server"
        "With `snat`, every flow to a real server needs one of the director's source ports, and a \
         UDP flow keeps it for 30 seconds or more after its last packet. Before Linux 6.5 or RHEL \
         9.3, a closed TCP connection keeps it for two minutes. Most of these ports are in use. \
         When none is free, the kernel drops new flows."
        "Use `method: direct`, or `gateway` instead of `snat`. Alternatively, add real servers or \
         directors, or lower the sysctl `net.netfilter.nf_conntrack_udp_timeout` or \
         `net.netfilter.nf_conntrack_tcp_timeout_time_wait`.";

    CONNECTION_TABLE_FULL "connection-table-full" ["connections"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The director's connection table is filling up"
        "The table that maps connections to real servers is nearly full. Connections that do not \
         fit can break when real servers or their weights change."
        "Add a director, or add memory to this host. The table is sized from the host's memory \
         when the agent first starts after a boot.";
}
