/*
 * A model of the rule in docs/internals/protocol.md and agent/core/src/node/yielding/mod.rs.
 * Run it with test-env/model-check. README.md explains the checks and lists what the model leaves
 * out.
 *
 * All hosts move in lockstep. In each tick, faults may change, and then every running host sends one report, receives those that
 * get through, updates its grade and applies the rule.
 */

#ifndef HOSTS
#define HOSTS 2
#endif
#ifndef CHANGES /* How often a fault may begin, change or end. Several changes may fall into one tick. */
#define CHANGES 2
#endif
#ifndef FAULTS /* The kinds of fault that may occur besides dead hosts and router faults. */
#define FAULTS (CUTS | LOSS | STALLS)
#endif
#ifndef CHECKS
#define CHECKS (MUTUAL_YIELD | SERVICE | STALLING_PEER)
#endif
#ifndef WITHOUT /* One part of the rule, or one exemption, to leave out. A check must then fail. */
#define WITHOUT NOTHING
#endif

#define CUTS   1
#define LOSS   2
#define STALLS 4
#define MUTUAL_YIELD  1
#define SERVICE       2
#define STALLING_PEER 4
mtype = { NOTHING, STRICT_ORDER, HANDOVER, LOSSY_MEMORY, FORGETTING, CUT_OFF, UNKNOWN_AFTER_STALL, RECOVERY_GRACE,
          NO_PROBE_ANSWERED, CLIENT_BEHIND_UPLINK, ROUTER_FAILS_WITH_PEER };
#define with(part) (WITHOUT != part)

/* Times in ticks. A tick is about half a lease. The long times are shortened, but keep their order. */
#define LEASE     2
#define EXPIRY    2
#define LISTEN    (2 * EXPIRY)
#define NOTICE    2 /* Failing probes are noticed within this time. Their recovery takes this long, or one tick more. */
#define STEADY    2 /* Ten heartbeats and at least one lease */
#define WAIT      3 /* 2 s */
#define ISOLATION 6 /* 10 s */
#define MEMORY    8 /* 20 s */
#define GAP       7 /* A lossy link delivers reports at least this often. */
#ifndef BOUND
#define BOUND     (MEMORY + LISTEN + EXPIRY)
#endif

mtype = { UP, DOWN, LOSSY, SILENT, STALLING, NO_INBOUND, NO_OUTBOUND, NONE, NEAR, FAR };
mtype = { ANSWERED, FAILING, UNKNOWN, OUT, LISTENING, SERVING, CLEAN, FAULTED, RETURNED, HELD_DOWN };

/* The network has two switches, joined by the uplink. The router is on the near one. Sets of hosts are bit masks. */
mtype inbound[HOSTS] = UP, outbound[HOSTS] = UP; /* UP, DOWN or LOSSY */
mtype agent[HOSTS] = UP;                         /* UP, DOWN or STALLING */
mtype router = UP;                               /* UP, DOWN or SILENT, which forwards but answers no probes */
mtype uplink = UP;                               /* UP, NO_INBOUND or NO_OUTBOUND, as seen from the far switch */
mtype on_link;                                   /* The switch of the on-link clients: NONE, NEAR or FAR */
byte far_hosts, changes, next_host, gap[HOSTS];

/* What happens to each host in the current tick. */
bool asleep[HOSTS], loses_sent[HOSTS], loses_reports[HOSTS], loses_clients[HOSTS], notices_late[HOSTS];

typedef Peer { /* A peer's latest report, and the ticks since it arrived and since a report acknowledged this host. */
    mtype grade = ANSWERED; mtype phase = SERVING; byte rank; byte silent; byte unacked
};
typedef Host {
    mtype grade = ANSWERED;        /* ANSWERED, FAILING or UNKNOWN */
    mtype phase = SERVING;         /* OUT of the view, LISTENING or SERVING */
    mtype damper = CLEAN;          /* CLEAN, FAULTED, RETURNED or HELD_DOWN */
    bool saw_client; bool lossy;   /* Evidence since the probes began to fail */
    bool isolated;                 /* No frame has arrived since two peers were alive. */
    byte contrary;                 /* Ticks for which the probes have contradicted the grade */
    byte unreached;                /* Ticks with failing probes and without a frame from a client or the router */
    byte outranked; byte steady; byte listened; byte slept;
    Peer peer[HOSTS]
};
Host host[HOSTS];

/* Only the checks use these. A host is unaware from a router failure until it reports that failure or resumes from a stall. */
byte outage;
bool had_fault[HOSTS], unaware[HOSTS];

/* Scratch values within one tick, which are not part of the state. */
hidden byte i, j, acks[HOSTS], better[HOSTS], regraded, yielded, before, ok;
hidden byte heard, live, all_acked, blocked, usurped, rival, better_in_view, client, routed, cut_off, served;

#define me              host[i]
#define it              host[i].peer[j]
#define each_host       for (i : 0 .. HOSTS - 1)
#define each_peer       for (j : 0 .. HOSTS - 1)
#define any(is)         (is(0) || is(1) || is(HOSTS - 1))
#define when(c, action) if :: (c) -> action :: else fi
#define count(n, limit) n = (n < (limit) -> n + 1 : n)
#define has(set, h)     ((set) >> (h) & 1)

#define far(h)                   has(far_hosts, h)
#define passes(from_far, to_far) ((from_far) == (to_far) || uplink != ((to_far) -> NO_INBOUND : NO_OUTBOUND))
#define awake(h)                 (agent[h] != DOWN && !asleep[h])
#define sends(h)                 (awake(h) && outbound[h] != DOWN && !loses_sent[h])
#define arrives(from, to)        (sends(from) && passes(far(from), far(to)) && inbound[to] != DOWN && !loses_reports[to])
#define connected(h, is_far)     (inbound[h] == UP && outbound[h] == UP && (uplink == UP || far(h) == (is_far)))
#define answered(h)              (agent[h] != DOWN && router == UP && connected(h, false))
/* One peer is enough: it is the only peer of a pair, and completes a majority of three. */
#define acked                    (!me.peer[(i + 1) % HOSTS].unacked || !me.peer[(i + HOSTS - 1) % HOSTS].unacked)
/* Slices go to the serving hosts with the lowest rank. 1 is held down, and 2 has handed over. */
#define rank_of(h)               (host[h].outranked == WAIT && with(HANDOVER) -> 2 : host[h].damper == HELD_DOWN)

/* ---- Faults ---- */

#define may_become(variable, value, kind) :: (FAULTS) & (kind) && variable != value -> variable = value
#define ALWAYS    (CUTS | LOSS | STALLS)
#define stalls(h) (agent[h] == STALLING)
inline change_link(link) {
    if may_become(link, UP, ALWAYS) may_become(link, DOWN, CUTS) may_become(link, LOSSY, LOSS) fi;
    had_fault[h] = true
}

inline change_fault() {
    if
    :: if may_become(router, UP, ALWAYS) may_become(router, DOWN, ALWAYS) may_become(router, SILENT, ALWAYS) fi;
       for (h : 0 .. HOSTS - 1) { unaware[h] = unaware[h] || router != UP }
    :: if may_become(uplink, UP, CUTS) may_become(uplink, NO_INBOUND, CUTS) may_become(uplink, NO_OUTBOUND, CUTS) fi;
       /* It does not matter what is on which switch until the uplink first fails. */
       when(!far_hosts, select (far_hosts : 1 .. (1 << HOSTS) - 2); if :: on_link == NEAR -> on_link = FAR :: true fi)
    :: /* The hosts are interchangeable, so they are numbered in the order of their first fault. */
       select (h : 0 .. next_host); when(h == next_host, count(next_host, HOSTS - 1));
       if
       :: (FAULTS) & (CUTS | LOSS) -> if :: change_link(inbound[h]) :: change_link(outbound[h]) fi
       may_become(agent[h], UP, ALWAYS) may_become(agent[h], DOWN, ALWAYS)
       :: (FAULTS) & STALLS && !any(stalls) -> agent[h] = STALLING
       fi
    fi;
    changes++
}

#define maybe(c, action) if :: (c) -> action :: true fi
inline choose_events() {
    maybe(stalls(h), asleep[h] = true);
    maybe(awake(h) && outbound[h] == LOSSY, loses_sent[h] = true);
    maybe(awake(h) && inbound[h] == LOSSY && gap[h] < GAP - 1, loses_reports[h] = true);
    maybe(loses_reports[h], loses_clients[h] = true);
    maybe(awake(h) && (host[h].grade == FAILING) == answered(h), notices_late[h] = true)
}

/* ---- The rule, as host i applies it ---- */

inline receive_reports() {
    each_peer {
        if
        :: j == i
        :: j != i && arrives(j, i) ->
            it.grade = host[j].grade; it.phase = host[j].phase; it.rank = rank_of(j); it.silent = 0;
            if :: has(acks[j], i) -> it.unacked = 0 :: else -> count(it.unacked, LEASE) fi
        :: else ->
            count(it.silent, (it.grade == ANSWERED -> MEMORY : EXPIRY)); count(it.unacked, LEASE);
            when(it.silent >= EXPIRY, it.phase = OUT; it.rank = 0);
            /* A peer that has been silent for long before the probes fail does not count. */
            when(me.grade != FAILING && it.silent > WAIT + LEASE, it.grade = UNKNOWN; it.silent = EXPIRY)
        fi
    }
}

inline update_grade() {
    before = me.grade;
    if
    :: me.grade == FAILING && answered(i) ->
        me.contrary++;
        when(me.contrary >= NOTICE + notices_late[i], me.grade = ANSWERED; me.contrary = 0)
    :: me.grade != FAILING && !answered(i) ->
        me.contrary++;
        when(me.contrary == NOTICE || !notices_late[i] || !acked, me.grade = FAILING; me.contrary = 0)
    :: else -> me.contrary = 0; when(me.grade == UNKNOWN, me.grade = ANSWERED)
    fi;
    regraded = regraded | (me.grade != before) << i;

    routed = router != DOWN && passes(false, far(i));
    client = (routed || on_link != NONE && passes(on_link == FAR, far(i))) && inbound[i] != DOWN && !loses_clients[i];
    me.saw_client = me.grade == FAILING && (me.saw_client || client);
    me.lossy = me.grade == FAILING && (me.lossy || client && routed);
    if :: me.grade == FAILING && !client -> count(me.unreached, ISOLATION) :: else -> me.unreached = 0 fi
}

#define is_better    (me.grade == FAILING && (it.grade == ANSWERED || !with(STRICT_ORDER)))
#define is_worse     (me.grade == ANSWERED && it.grade == FAILING)
#define still_counts (!me.saw_client || it.silent < (me.lossy && with(LOSSY_MEMORY) -> MEMORY : EXPIRY) || !with(FORGETTING))
inline compare_with_peers() {
    heard = 0; live = 0; all_acked = true; blocked = false; usurped = false; rival = false; better_in_view = false;
    each_peer {
        if
        :: j != i ->
            when(is_better && it.silent == 0 && me.phase == OUT, me.lossy = true);
            when(is_better && still_counts, better[i] = better[i] | 1 << j; better_in_view = better_in_view || it.phase != OUT);
            heard = heard + (it.silent == 0); live = live + (it.silent < EXPIRY);
            rival = rival || it.phase == SERVING && !is_worse;
            /* The lease: a peer that is heard but does not acknowledge this host keeps it from starting, or ends its lease. */
            all_acked = all_acked && it.unacked == 0;
            blocked = blocked || it.silent == 0 && it.phase != OUT && it.unacked > 0;
            usurped = usurped || it.silent == 0 && it.phase == SERVING && it.unacked == LEASE
        :: else
        fi
    };
    me.isolated = !heard && !client && (me.isolated || live >= 2);
    cut_off = me.isolated || me.unreached == ISOLATION && heard < HOSTS - 1 && with(CUT_OFF)
}

/* A hold-down can last five minutes, so in the model it never ends. */
inline record_fault() { me.damper = (me.damper == CLEAN || me.damper == FAULTED -> FAULTED : HELD_DOWN) }

/* A host does not begin to yield while its latest probe was answered. */
#define is_recovering (me.contrary > 0 && with(RECOVERY_GRACE))
#define must_leave    (!is_recovering && (!acked && live || me.outranked == WAIT && !better_in_view))
inline apply_rule() {
    before = me.outranked;
    if :: better[i] -> count(me.outranked, WAIT - is_recovering) :: else -> me.outranked = 0 fi;
    if
    :: me.phase == OUT ->
        if :: acked -> count(me.steady, STEADY) :: else -> me.steady = 0 fi;
        when(!better[i] && !cut_off && (me.steady == STEADY || !rival), me.phase = LISTENING; me.steady = 0)
    :: else ->
        when(before < WAIT && me.outranked == WAIT, yielded = yielded | 1 << i; record_fault());
        when(better[i] && must_leave, yielded = yielded | 1 << i; me.phase = OUT);
        when(cut_off || me.phase == SERVING && usurped, me.phase = OUT);
        when(me.phase == OUT, record_fault(); me.listened = 0);
        when(me.phase == LISTENING, count(me.listened, LISTEN));
        when(me.phase == LISTENING && !blocked && (all_acked || me.listened == LISTEN), me.phase = SERVING; me.listened = 0)
    fi;
    when(me.phase == OUT, me.outranked = 0);
    when(me.phase == SERVING && me.outranked < WAIT && me.damper == FAULTED, me.damper = RETURNED)
}

/* The timers of a stalled agent stand still, but its lease runs out. */
inline stall() {
    count(me.slept, LEASE);
    when(me.grade == ANSWERED && with(UNKNOWN_AFTER_STALL), me.grade = UNKNOWN);
    when(me.slept == LEASE && me.phase == SERVING, me.phase = LISTENING; record_fault())
}

/* Leaves the state in which the host will boot. */
inline power_off() {
    me.grade = UNKNOWN; me.phase = LISTENING; me.damper = CLEAN; me.saw_client = false; me.lossy = false; me.isolated = false;
    me.contrary = 0; me.unreached = 0; me.outranked = 0; me.steady = 0; me.listened = 0; me.slept = 0;
    each_peer { when(j != i, it.grade = UNKNOWN; it.phase = OUT; it.rank = 0; it.silent = EXPIRY; it.unacked = LEASE) }
}

/* ---- The checks. Each exemption is a case under "What the rule gives up". ---- */

#define exempt(name, condition) (with(name) && (condition))

/* Two hosts never yield to each other on reports that have just arrived and still show their senders' grades. */
#define yields_on_fresh_report(a, b) (has(better[a], b) && host[a].peer[b].silent == 0 && !has(regraded, b))
inline check_mutual_yield() {
    each_host { each_peer { assert(!(yields_on_fresh_report(i, j) && yields_on_fresh_report(j, i))) } }
}

/*
 * After the last change, clients lack service for at most BOUND ticks in total, provided that they can reach a healthy host. Routed
 * clients come first. They have service if a host that they reach has slices, and shares them with no host that they cannot reach.
 */
#define reaches(h)   (routed -> router != DOWN && connected(h, false) : on_link != NONE && connected(h, on_link == FAR))
#define reachable(h) (agent[h] != DOWN && reaches(h))
#define usable(h)    (agent[h] == UP && reaches(h))
#define is_lossy(h)  (agent[h] != DOWN && (inbound[h] == LOSSY || outbound[h] == LOSSY))
inline check_service() {
    routed = true; routed = any(reachable);
    served = !any(usable) || exempt(NO_PROBE_ANSWERED, !any(answered) && any(is_lossy)) ||
        exempt(CLIENT_BEHIND_UPLINK, routed && uplink == NO_INBOUND && on_link == FAR);
    each_host {
        ok = reaches(i) && me.phase == SERVING;
        each_peer { ok = ok && (j == i || it.phase != SERVING || it.rank > rank_of(i) || it.rank == rank_of(i) && reaches(j)) };
        served = served || ok
    };
    when(changes == CHANGES && !served, outage++);
    assert(outage <= BOUND)
}

/* A host that has never had a fault of its own neither hands over nor leaves the view just because of a stalling peer. */
#define yields_to_stalling_peer (has(yielded, i) && better[i] == 1 << j && stalls(j))
inline check_stalling_peer() {
    each_host { each_peer {
        assert(!(yields_to_stalling_peer && agent[i] == UP && !had_fault[i]) || exempt(ROUTER_FAILS_WITH_PEER, unaware[j]))
    } }
}

inline tick() {
    regraded = 0; yielded = 0;
    each_host {
        acks[i] = 0; better[i] = 0;
        each_peer { acks[i] = acks[i] | (it.silent == 0) << j };
        when(uplink != UP && far(i), had_fault[i] = true);
        when(awake(i) && (me.slept || me.grade != ANSWERED || router == UP), unaware[i] = false)
    };
    each_host { when(awake(i), receive_reports()) };
    printf("tick: router %e, uplink %e, far hosts %d, on-link clients %e\n", router, uplink, far_hosts, on_link);
    each_host {
        if
        :: agent[i] == DOWN -> power_off()
        :: asleep[i] -> stall()
        :: else -> me.slept = 0; update_grade(); compare_with_peers(); apply_rule()
        fi;
        printf("  h%d: agent %e, in %e, out %e, asleep %d, loses %d%d%d: %e, %e, rank %d, better peers %d\n", i, agent[i], inbound[i],
               outbound[i], asleep[i], loses_sent[i], loses_reports[i], loses_clients[i], me.grade, me.phase, rank_of(i), better[i])
    };
    when((CHECKS) & MUTUAL_YIELD, check_mutual_yield());
    when((CHECKS) & SERVICE, check_service());
    when((CHECKS) & STALLING_PEER, check_stalling_peer());
    each_host {
        when(awake(i), gap[i] = (loses_reports[i] -> gap[i] + 1 : 0));
        asleep[i] = false; loses_sent[i] = false; loses_reports[i] = false; loses_clients[i] = false; notices_late[i] = false
    }
}

active proctype network() {
    byte h;
    if :: on_link = NONE :: on_link = NEAR fi;
    do
    :: atomic {
        do :: changes < CHANGES -> if :: change_fault() :: changes = CHANGES fi :: break od;
        for (h : 0 .. HOSTS - 1) { choose_events() };
        d_step { tick(); h = 0 }
    }
    od
}
