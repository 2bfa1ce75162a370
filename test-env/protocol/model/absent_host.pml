/*
 * A model of the limited promise in agent/core/src/node/promise.rs, which a host makes while another one is absent.
 * Run it with test-env/model-check.
 *
 * The absent host has said goodbye. It may start at any time, and may then fail or say goodbye again. The member promises whenever it
 * likes, and may also leave the view and rejoin. Reports are lost and delayed, and hosts stall, as in promise.pml. The other members are
 * left out, because they may be cut off from the absent host.
 *
 * The check: the returned host has no lease while the member serves without it, unless it has heard nothing for half a lease.
 */

#ifndef WITHOUT /* One part of the rule to leave out. The check must then fail. */
#define WITHOUT NOTHING
#endif
mtype = { NOTHING, RECENT_ACKNOWLEDGEMENT, LISTENING };
#define with(part) (WITHOUT != part)

/* Times in ticks. The clocks do not drift, so an expiry needs no margin. */
#define LEASE   3
#define SILENCE 2
#define EXPIRY  LEASE
#define PERIOD  (2 * EXPIRY)

#define when(c, action) if :: (c) -> action :: else fi
#define count(n, limit) n = (n < (limit) -> n + 1 : n)

/* The kinds of report. FULL is the promise of a host that is out of the view. A withdrawal is as in promise.pml. */
#define NONE       0
#define PLAIN      1
#define WITHDRAWAL 2
#define LIMITED    3
#define FULL       4

/* Reports in flight, by age. A basis is stored as its age, and LEASE also stands for no acknowledgement at all. */
byte to_host[EXPIRY], basis_in[EXPIRY], to_member[EXPIRY];

/* The host that was absent. */
bool is_running, relies, has_withdrawal, is_partitioned;
byte lease, basis = LEASE, host_silence = SILENCE;
/* The member. Its notice is also its listening period. */
bool is_out, has_goodbye = true, serves_alone = true;
byte heard = LEASE, member_silence = EXPIRY, notice;
byte i, age;

/* A new incarnation is not acknowledged by anything that the member has sent. A lost goodbye is a stall that never ends. */
inline say_goodbye() {
    is_running = false; relies = false; has_withdrawal = false; is_partitioned = false;
    lease = 0; basis = LEASE; host_silence = SILENCE;
    has_goodbye = true; heard = LEASE; member_silence = EXPIRY;
    for (i : 0 .. EXPIRY - 1) { to_member[i] = NONE; when(to_host[i] != NONE, basis_in[i] = LEASE) }
}

/* The host does not listen before it takes a lease, and may renew one that has expired. Both only add behaviours. */
inline host_step() {
    select (age : 0 .. EXPIRY);
    if
    :: age < EXPIRY && to_host[age] != NONE ->
        basis = basis_in[age]; has_withdrawal = to_host[age] == WITHDRAWAL; host_silence = 0;
        relies = to_host[age] == FULL || to_host[age] == LIMITED && (basis < LEASE || !with(RECENT_ACKNOWLEDGEMENT));
        for (i : age .. EXPIRY - 1) { to_host[i] = NONE; basis_in[i] = 0 }
    :: else
    fi;
    is_partitioned = host_silence == SILENCE;
    lease = (relies || is_partitioned -> LEASE : LEASE - basis);
    to_member[0] = (has_withdrawal -> WITHDRAWAL : PLAIN)
}

inline promise(kind) {
    to_host[0] = kind; has_withdrawal = false;
    for (i : 0 .. EXPIRY - 1) {
        when(to_host[i] == WITHDRAWAL, to_host[i] = PLAIN);
        when(to_member[i] == WITHDRAWAL, to_member[i] = PLAIN)
    }
}

inline member_step() {
    count(member_silence, EXPIRY);
    when(notice > 0, notice--);
    select (age : 0 .. EXPIRY);
    if
    :: age < EXPIRY && to_member[age] != NONE ->
        heard = age; member_silence = 0; has_goodbye = false;
        when(to_member[age] == WITHDRAWAL, notice = 0);
        for (i : age .. EXPIRY - 1) { to_member[i] = NONE }
    :: else
    fi;
    is_out = false;
    if
    :: promise(LIMITED); when(member_silence < EXPIRY, notice = PERIOD) /* It protects only a host that is alive. */
    :: promise(FULL); is_out = true; when(with(LISTENING) || !has_goodbye, notice = PERIOD)
    :: to_host[0] = WITHDRAWAL
    fi;
    basis_in[0] = heard;
    serves_alone = !is_out && member_silence == EXPIRY && notice == 0
}

inline tick() {
    when(lease > 0, lease--); count(basis, LEASE); count(heard, LEASE); count(host_silence, SILENCE);
    for (i : 1 .. EXPIRY - 1) {
        age = EXPIRY - i;
        to_member[age] = to_member[age - 1]; to_host[age] = to_host[age - 1]; basis_in[age] = basis_in[age - 1];
        when(to_host[age] != NONE, count(basis_in[age], LEASE))
    };
    to_host[0] = NONE; basis_in[0] = 0; to_member[0] = NONE
}

active proctype cluster() {
    do
    :: atomic {
        d_step { tick(); i = 0 };
        if
        :: !is_running -> is_running = true
        :: is_running -> say_goodbye()
        :: true
        fi;
        if :: is_running -> host_step() :: true fi;
        if :: member_step() :: true fi;
        printf("tick: lease %d, relies %d, member is out %d, serves alone %d\n", lease, relies, is_out, serves_alone);
        assert(!(serves_alone && lease > 0) || is_partitioned);
        i = 0; age = 0
    }
    od
}
