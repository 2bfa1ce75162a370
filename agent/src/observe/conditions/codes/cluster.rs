//! Codes for membership, leases and quorum.

codes! {
    HOST_DOWN "host-down" ["gone"]
        { delay: OwnKind, effect: Harmless, nature: Cause, detection: Fast }
        "A host has stopped sending heartbeats"
        "No heartbeat has arrived from the host for longer than its lease can last, so the \
         remaining hosts take over its clients. Its connections are lost, unless it was only \
         paused and serves again within `timing.reset_after`. If at least half of a cluster of \
         three or more hosts is down, the warning is urgent: the network may be partitioned, and \
         both sides may be serving (split brain)."
        "Check that the machine and its agent are running. If they are, run `onemac status` there \
         and restore connectivity between the gossip addresses.";

    HOST_LEFT "host-left" ["left"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Slow }
        "A host has stopped and has not come back"
        "The host's agent was stopped in an orderly way, for example for a reboot, and nobody had \
         drained the host. The other hosts serve its clients, but the cluster has less redundancy. \
         This is a note after one minute, and a warning after ten minutes."
        "Check that the machine has booted and that its agent is running. Remove a host that is \
         gone for good from the configuration. To avoid this warning during long maintenance, \
         drain the host before you stop it.";

    HOST_NEVER_SEEN "host-never-seen" ["never heard"]
        { delay: Long, effect: Harmless, nature: Cause, detection: Fast }
        "A configured host has never been seen"
        "The host is listed in the configuration, but no heartbeat has arrived from it since this \
         agent started. The other hosts serve its share of the clients."
        "Start the agent on that host. If it is already running, check its `gossip` address and \
         allow the gossip port (UDP) in the firewalls on both hosts.";

    HOST_JOINING "host-joining" ["joining"]
        { delay: Long, effect: Harmless, nature: Cause, detection: Fast }
        "Another host is still joining"
        "The host is sending heartbeats but is not serving clients yet. This is normal for a few \
         seconds after its agent starts."
        "If the warning persists, run `onemac status` on that host to see what it is waiting for.";

    HOST_SLOW "host-slow" ["late answers"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Fast }
        "A host responds too slowly"
        "The host's replies to heartbeats arrive too late for it to keep its lease, so the other \
         hosts serve its clients."
        "Check the host for CPU overload, and its link and switch port for congestion. On a \
         network with high latency, increase `timing.lease`.";

    HOST_CANNOT_RECEIVE "host-cannot-receive" ["deaf host"]
        { delay: Short, effect: Harmless, nature: Cause, detection: Fast }
        "A host is out of service after a one-way link failure"
        "Heartbeats arrive from the host, but it has released its slices, and the other hosts \
         serve its clients. Usually it receives few frames or none. It may also be losing most of \
         the frames that it sends, or still be held down after such a fault."
        "Run `onemac status` on that host to see why it is not serving. Check its cable, switch \
         port, VLAN and firewall rules. If the network delays heartbeats, as Wi-Fi does, raise \
         `timing.lease`.";

    STARTING "starting" ["holds back"]
        { delay: Never, effect: Harmless, nature: Cause, detection: Fast }
        "This host is starting up"
        "After it starts, an agent waits for the other hosts before it accepts VIP traffic, so \
         that two hosts never serve the same client."
        "No action is needed. The wait for a missing host ends after twice the failure detection \
         time (`expiry_ms` in the status).";

    HEARTBEATS_UNACKNOWLEDGED "heartbeats-unacknowledged" ["holds back"]
        { delay: Hold, effect: MayFail, nature: Cause, detection: Fast }
        "Other hosts do not acknowledge this host"
        "This host receives heartbeats from other hosts, but they do not acknowledge its own. It \
         does not serve, because they may consider it down and be serving its clients."
        "This is normal for a moment after a start. If it persists, outgoing packets are being \
         lost: check this host's cable, switch port and outbound firewall rules.";

    NO_QUORUM "no-quorum" ["holds back"]
        { delay: Hold, effect: MayFail, nature: Cause, detection: Fast }
        "This host has no quorum"
        "With `partition: majority`, a host serves only while it can reach a majority of the \
         configured hosts, or exactly half of them including the host whose name sorts first. This \
         host cannot, so it has stopped serving."
        "Start the missing hosts or restore connectivity to them. Remove hosts that are \
         permanently gone from the configuration.";

    HELD_DOWN "held-down" ["holds back"]
        { delay: Hold, effect: Harmless, nature: Cause, detection: Fast }
        "This host is held down after a failure"
        "This host has lost connectivity or responded too slowly. It stays out of service until \
         its connection has been stable for about a second with the default timing, or until no \
         other host is serving. If the fault recurs within a minute, the other hosts also keep its \
         clients for 10 seconds, and for twice as long after each further fault, up to 5 minutes. \
         This keeps a flapping link from moving clients back and forth."
        "Check the cable, and the switch port for errors or congestion. The host rejoins \
         automatically once its heartbeats are acknowledged within half a lease. If the network \
         always delays them, as Wi-Fi does, raise `timing.lease` on every host, for example to 2s.";

    LEASE_EXPIRED "lease-expired" ["no lease"]
        { delay: Short, effect: Failing, nature: Cause, detection: Fast }
        "The lease has expired"
        "The kernel accepts VIP traffic only while the agent keeps renewing a lease, and the agent \
         renews it only while the hosts that it hears acknowledge its heartbeats. The lease has \
         run out, so this host's clients get no reply until another host takes them over."
        "Check the gossip network, and look in the agent's log for stalls. The host rejoins \
         automatically.";

    NO_AGREEMENT "no-agreement" ["no agreement"]
        { delay: Short, effect: MayFail, nature: Cause, detection: Fast }
        "The hosts disagree about the membership"
        "The hosts have different views of which hosts are up. Each keeps its current slices, but \
         none takes over more, so the clients of a failed host may get no reply."
        "Compare `onemac status` on the hosts that the warning names. The usual cause is that two \
         hosts cannot reach each other while a third can reach both.";

    LEAVING_LOSES_QUORUM "leaving-loses-quorum" []
        { delay: Never, effect: Note, nature: Cause, detection: Fast }
        "Stopping this host would cause an outage"
        "With `partition: majority`, the hosts that would remain after this one stops would have \
         no quorum, and would stop serving. Clients are not affected yet."
        "Start another host first, or remove this host from the configuration before you stop it.";

    PEER_WARNING "peer-warning" []
        { delay: Never, effect: MayFail, nature: Cause, detection: Fast }
        "Another host reports a problem"
        "Another host has a local problem that affects its clients, and has sent its warning to \
         the rest of the cluster. It has the same severity here as on that host, whose events \
         show its start and its end."
        "Run `onemac status` or `onemac doctor` on the host that the warning names.";
}
