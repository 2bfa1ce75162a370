//! Codes for this host's kernel, interfaces and agent.

codes! {
    INTERFACE_MISSING "interface-missing" ["service-device"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The VIP interface was removed or renamed"
        "The interface that the configuration names for this host no longer exists under that \
         name. If it was removed, this host cannot serve."
        "Restore the interface or its name, or change `interface` for this host in the \
         configuration.";

    INTERFACE_MODE "interface-mode" ["device modes"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The interface is in an unsupported mode"
        "A bonding mode, bridge setting or NIC offload interferes with VIP traffic. Depending on \
         the setting, one host may get all the traffic, or connections may break."
        "Change the setting that the warning names. `onemac doctor` lists all such settings.";

    IPV6_UNAVAILABLE "ipv6-unavailable" ["IPv6"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "IPv6 is not available on the interface"
        "The IPv6 VIPs cannot be configured, for example because IPv6 is disabled or the MTU is \
         below 1280. This host does not answer IPv6 clients."
        "Enable IPv6 or raise the MTU, then restore the host's own IPv6 address.";

    IPV6_FORWARDING_DISABLED "ipv6-forwarding-disabled" ["IPv6 forwarding"]
        { delay: None, effect: Failing, nature: Cause, detection: Fast }
        "IPv6 forwarding is disabled"
        "This host drops IPv6 packets that it should forward, either to the real servers of a \
         service with `method: nat` or as a router. For `nat`, the agent enables forwarding itself \
         on Linux 6.17 or later. Older kernels, such as Debian 12's, have only a global setting, \
         which the agent leaves to you. IPv4 and other services are not affected."
        "Set `net.ipv6.conf.all.forwarding=1`, also in `/etc/sysctl.d`. The kernel then ignores \
         router advertisements and drops the default routes that it has learned from them, so \
         first set `net.ipv6.conf.INTERFACE.accept_ra=2` on any interface that relies on them.";

    RULES_NOT_INSTALLED "rules-not-installed" ["rules"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The nftables rules are not installed"
        "The agent could not install or restore its nftables rules. This host does not accept VIP \
         traffic until it succeeds, and retries every second."
        "The warning includes the kernel's error. Run `onemac doctor` to check for missing kernel \
         features.";

    TC_FILTERS_UNAVAILABLE "tc-filters-unavailable" ["fence"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The protective tc filters cannot be installed"
        "The tc filters keep this host from interfering with the cluster while its nftables rules \
         are missing. Without them, `nft flush ruleset` on this host can reset connections that \
         belong to other hosts."
        "Load the kernel modules `sch_ingress` and `cls_bpf`. A custom kernel needs \
         `CONFIG_NET_SCH_INGRESS` and `CONFIG_NET_CLS_BPF`.";

    RULES_OVERWRITTEN "rules-overwritten" ["fight"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "Another program keeps changing onemac's setup"
        "Another program repeatedly changes or removes onemac's rules, interfaces or addresses. \
         This host releases its slices until the changes stop."
        "Find the program with `nft monitor` and `ip monitor`, and stop it or exclude onemac's \
         objects from it.";

    RULES_SAVED_FOR_BOOT "rules-saved-for-boot" ["boot_file"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "onemac's rules were saved in nftables.conf"
        "The boot-time firewall file contains a copy of onemac's tables that cannot be loaded at \
         boot, usually because it needs an interface that does not exist yet. nft then rejects \
         the whole file, and leaves the host without a firewall."
        "Remove onemac's tables from the file that the warning names. The agent installs them \
         itself.";

    LEASE_RENEWAL_DEGRADED "lease-renewal-degraded" ["renewal"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The fast lease renewal path is not working"
        "The agent cannot renew its lease in the usual way. It falls back to an nftables \
         transaction for each renewal, which delays other users of nftables. If that fails too, \
         this host stops serving."
        "Run `nft list hooks` and look for other programs' egress chains on the interface that the \
         warning names.";

    CONNTRACK_FULL "conntrack-full" ["conntrack"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "The conntrack table is full or nearly full"
        "When the table is full, the kernel drops new connections, also those to the host's own \
         addresses. The warning begins at 90 %, and becomes urgent, with another event, once the \
         table is full, unless the kernel can make room by evicting entries such as those of DNS \
         queries. A closed connection keeps its entry for two minutes by default."
        "On every host, raise `net.netfilter.nf_conntrack_max`, or set \
         `net.netfilter.nf_conntrack_tcp_timeout_time_wait` to 30. To keep the setting after a \
         reboot, put it in a .conf file in /etc/sysctl.d, and the line `nf_conntrack` in one in \
         /etc/modules-load.d. In a container, change it on the container's host, and also raise \
         `net.netfilter.nf_conntrack_buckets` there, which the agent otherwise does. Do not drain \
         the host, because its clients would fill the other \
         hosts' tables. With `track: never` on a service and on those linked to it by `follows`, \
         it needs no entries, but its TCP connections break in every drain, and NAT and published \
         ports do not work for it. If DNS queries fill the table, add `iifname eth0 ip daddr VIP \
         udp dport 53 notrack` to a prerouting chain and `oifname eth0 ip saddr VIP udp sport 53 \
         notrack` to an output chain, both with the priority `raw`. \
         docs/how-to/nameservers.md has the whole table.";

    XDP_UNAVAILABLE "xdp-unavailable" ["xdp"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The XDP program is not in use"
        "The XDP program could not be loaded or attached. Clients are still served, but nftables \
         drops the other hosts' packets instead, which uses more CPU."
        "Remove any other XDP program from the interface, or set `xdp` to `auto` or `off`.";

    LOCAL_CLIENTS_NOT_ROUTED "local-clients-not-routed" ["own programs"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "Local programs cannot reach other hosts by the VIP"
        "The agent could not add the routes that let programs on this host reach other hosts \
         through a VIP. External clients are not affected."
        "The warning includes the kernel's error. `ip route show table all proto 147` lists the \
         agent's routes. The agent retries every second.";

    CONTAINERS_NOT_ROUTED "containers-not-routed" ["inside"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "Some local containers cannot use the VIPs"
        "The host has more container interfaces than the rules can hold, or the agent no longer \
         receives interface updates from the kernel. External clients are not affected."
        "Attach the containers to one bridge, or restart the agent, as the warning suggests.";

    PROBE_PORT_IN_USE "probe-port-in-use" ["probes"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The agent cannot listen for probes"
        "The agent could not bind the gossip port on a VIP, so it cannot tell whether VIP traffic \
         reaches this host."
        "Stop the program that uses that UDP port, or choose another gossip port.";

    LINK_MONITOR_FAILED "link-monitor-failed" ["frames"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The agent cannot monitor incoming frames"
        "The agent could not open a packet socket on the VIP interface, so it cannot detect a link \
         that receives nothing."
        "Make sure that the agent has `CAP_NET_RAW` and that the host has free memory.";

    SYSCTL_BACKUP_UNREADABLE "sysctl-backup-unreadable" ["sysctls"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "The saved sysctl values cannot be read"
        "The file with the original values of the sysctls that onemac changed is damaged, so they \
         cannot be restored when the agent stops."
        "Compare the host's sysctls with /etc/sysctl.d and correct them, then restart the agent.";

    MEMORY_NOT_LOCKED "memory-not-locked" ["memory"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "The agent's memory is not locked"
        "Under memory pressure, the agent can be paged out for long enough to lose its lease, \
         which causes an unnecessary failover."
        "Run the agent as root, or set `LimitMEMLOCK=infinity` in its systemd unit.";

    RUN_DIRECTORY_SLOW "run-directory-slow" ["run directory"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "Writes to the run directory are slow"
        "A write that takes longer than the lease makes this host lose its slices."
        "Put the run directory on a tmpfs such as /run.";

    STATE_NOT_SAVED "state-not-saved" ["checkpoint", "decisions"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "State cannot be saved in the run directory"
        "The agent could not write its checkpoint or the operator's drain and weight settings. \
         It keeps serving, but no agent can start while the run directory is full or read-only, so \
         a crash or a restart would take this host out of service."
        "Free space in the run directory and make sure that it is writable, then repeat any drain \
         or weight command. Do not restart the agent until then.";

    RECORD_NOT_SAVED "record-not-saved" ["record"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "A record of the primary cannot be saved beside the config file"
        "The agent could not store which host was last active, or that this host is barred as a \
         second primary. Clients are not affected now, but after a reboot an outdated primary \
         could take them."
        "Make the config file's directory writable, and free space there. The agent tries again \
         every ten seconds.";

    THREAD_RESTARTED "thread-restarted" ["thread"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "A thread of the agent has crashed and restarted"
        "A bug has interrupted background work, such as gossip, listing or closing connections, \
         serving metrics or running `on_event`. The thread restarts after five seconds, or gossip \
         after up to a minute, and the host keeps serving. The warning ends five minutes after the \
         last crash."
        "Report the bug with the output of `onemac report`. The log has the panic message.";

    TASK_FAILED "task-failed" ["task"]
        { delay: None, effect: MayFail, nature: Cause, detection: Fast }
        "A task of the agent has crashed"
        "A bug has ended a task that does not restart by itself. The host keeps serving, but it \
         may miss faults until the agent is restarted."
        "Run `onemac restart`, and report the bug with the output of `onemac report`. The log has \
         the panic message.";

    RECORDING_STOPPED "recording-stopped" ["recording"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "The recording has stopped"
        "The agent could not keep writing the file given with `--record`. Clients are not \
         affected."
        "Start the agent again with a recording file on a faster disk, or one with more free \
         space.";

    LOG_LINES_DROPPED "log-lines-dropped" ["log"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "Log lines are being dropped"
        "The agent drops log lines rather than wait for a slow log destination. Clients are not \
         affected."
        "Check systemd-journald, or the pipe or disk that receives the agent's standard error.";

    // An event would send the command its own failure.
    EVENT_HOOK_FAILED "event-hook-failed" ["on_event"]
        { delay: Never, effect: Harmless, nature: Cause, detection: Fast }
        "The `on_event` command is failing"
        "The command failed or timed out, so events were not delivered to it."
        "Run the command by hand, with a line from `onemac events --json` on its standard input.";

    METRICS_UNAVAILABLE "metrics-unavailable" ["metrics"]
        { delay: None, effect: Harmless, nature: Cause, detection: Fast }
        "The metrics endpoint is not listening"
        "The agent could not listen on the `metrics.listen` address, so metrics and the status \
         page are unavailable. It retries every five seconds."
        "Check the address in the configuration, and use `ss -ltnp` to see whether another program \
         has the port.";
}
