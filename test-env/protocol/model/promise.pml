/*
 * A model of the promise in agent/core/src/node/promise.rs and of the lease that relies on it. Run it with test-env/model-check.
 *
 * The owner holds a lease, and its peer may declare it down. In every tick, each host may stall, and may receive any newer report
 * that is less than an expiry old, or none. The peer promises whenever it likes, so safety does not depend on what causes a promise.
 * A crash is a stall that never ends. As in the safety argument, it is a partition if the owner has received no report for half a lease.
 */

#ifndef WITHOUT /* One part of the rule to leave out. The check must then fail. */
#define WITHOUT NOTHING
#endif
mtype = { NOTHING, NOTICE, LONG_NOTICE, ACKNOWLEDGED_WITHDRAWAL };
#define with(part) (WITHOUT != part)

/* Times in ticks. The clocks do not drift, so an expiry needs no margin. */
#define LEASE   4
#define SILENCE 2
#define EXPIRY  LEASE
#define PERIOD  (with(NOTICE) -> (with(LONG_NOTICE) -> 2 * EXPIRY : EXPIRY + SILENCE) : 1)

#define when(c, action) if :: (c) -> action :: else fi
#define count(n, limit) n = (n < (limit) -> n + 1 : n)

/* Reports in flight, by age. A peer's report is a withdrawal if no promise has followed it, and so is its acknowledgement. */
typedef Report { bool exists; bool promises; bool is_withdrawal; byte basis };
Report to_owner[EXPIRY], to_peer[EXPIRY];

/* The owner: the rest of its lease, and what it knows from the peer's latest report. A basis is stored as its age. */
byte lease = LEASE, basis, owner_silence;
bool has_promise, has_withdrawal, is_partitioned;
/* The peer: the age of the owner's latest report, and the rest of the notice period. */
byte heard, peer_silence, notice;
bool is_down;
byte i, age;

#define clear(r)       r.exists = false; r.promises = false; r.is_withdrawal = false; r.basis = 0
#define copy(to, from) to.exists = from.exists; to.promises = from.promises; to.is_withdrawal = from.is_withdrawal; to.basis = from.basis

inline owner_step() {
    select (age : 0 .. EXPIRY);
    if
    :: age < EXPIRY && to_owner[age].exists ->
        basis = to_owner[age].basis; has_promise = to_owner[age].promises; has_withdrawal = to_owner[age].is_withdrawal;
        owner_silence = 0;
        for (i : age .. EXPIRY - 1) { clear(to_owner[i]) }
    :: else
    fi;
    is_partitioned = owner_silence == SILENCE;
    lease = (has_promise || is_partitioned -> LEASE : LEASE - basis);
    to_peer[0].exists = true; to_peer[0].is_withdrawal = has_withdrawal
}

inline peer_step() {
    count(peer_silence, EXPIRY);
    when(notice > 0, notice--);
    select (age : 0 .. EXPIRY);
    if
    :: age < EXPIRY && to_peer[age].exists ->
        heard = age; peer_silence = 0;
        when(to_peer[age].is_withdrawal || !with(ACKNOWLEDGED_WITHDRAWAL), notice = 0);
        for (i : age .. EXPIRY - 1) { clear(to_peer[i]) }
    :: else
    fi;
    if
    :: peer_silence < EXPIRY ->
        to_owner[0].promises = true; notice = PERIOD; has_withdrawal = false;
        for (i : 0 .. EXPIRY - 1) { to_owner[i].is_withdrawal = false; to_peer[i].is_withdrawal = false }
    :: true -> to_owner[0].is_withdrawal = true
    fi;
    to_owner[0].exists = true; to_owner[0].basis = heard;
    is_down = peer_silence == EXPIRY && notice == 0
}

inline tick() {
    lease--; count(basis, LEASE); count(heard, LEASE); count(owner_silence, SILENCE);
    for (i : 1 .. EXPIRY - 1) {
        age = EXPIRY - i;
        copy(to_peer[age], to_peer[age - 1]); copy(to_owner[age], to_owner[age - 1]);
        when(to_owner[age].exists, count(to_owner[age].basis, LEASE))
    };
    clear(to_owner[0]); clear(to_peer[0])
}

/* An expired lease is never renewed, so the run ends with it. */
active proctype pair() {
end:
    do
    :: atomic {
        lease > 0 ->
        d_step { tick(); i = 0 };
        if :: lease > 0 -> owner_step() :: true fi;
        if :: !is_down -> peer_step() :: true fi;
        printf("tick: lease %d, promise %d, notice %d, declared down %d\n", lease, has_promise, notice, is_down);
        assert(!(is_down && lease > 0) || is_partitioned);
        when(is_down, lease = 0);
        i = 0; age = 0
    }
    od
}
