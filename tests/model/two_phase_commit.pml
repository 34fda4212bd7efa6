/*
 * A model of kvnode's commit protocol for the model checker Spin. docs/protocols/two_phase_commit.md describes
 * the protocol, and test_two_phase_commit.py runs the searches. The comments name the Python code of each step.
 *
 * One client request compares the revision of one key in each shard, and writes all these keys if the
 * comparisons hold. An attempt `t` is one transaction for that request, and `s` is a shard.
 *
 * These abstractions keep the search small:
 *
 * - A shard is an atomic log. One step checks a request, commits its entry and applies it.
 * - A request stays in the network once it is sent. It arrives never, once or many times, and in any order.
 * - A response arrives at once or never. A late response would only delay the requests that follow it, and the
 *   network can do that too.
 * - A coordinator that has crashed takes no more steps. No step has to happen, so every crash is covered.
 * - An attempt may begin at any time. That covers the retries of the client and those of a coordinator.
 * - Any number of pushes run from the first vote on. That covers timeouts and wound-wait. They send each request
 *   as early as they can, which loses no schedule, because the network may delay it.
 */

/* ---- options, which are set with -D ------------------------------------------------------------------------ */

#ifndef SHARDS
#define SHARDS 2
#endif
#ifndef ATTEMPTS
#define ATTEMPTS 2
#endif
#ifndef PUTS /* The number of shards, from the anchor on, in which other clients write the request's key. */
#define PUTS SHARDS
#endif
#ifndef EVICT_RESULTS /* The anchor evicts stored results and client sessions. */
#define EVICT_RESULTS 1
#endif
#ifndef EVICT_OUTCOMES /* The shards evict the outcomes of transactions. */
#define EVICT_OUTCOMES 1
#endif
#ifndef BUG /* One of the deliberate bugs below. */
#define BUG NONE
#endif
#ifndef ONLY /* The one property to check. By default, all guarantees are checked. */
#define ONLY NONE
#endif

/* ---- names ------------------------------------------------------------------------------------------------- */

#define NONE 0
#define ANCHOR 0

/* The outcomes: an abort, or a commit of one branch. They come first, so that their values fit in a set. */
mtype = { ABORT, THEN, ELSE };

/*
 * The states of an attempt in a shard (TransactionTable). PREPARED, UNRESOLVED, EARLY and ENDED mean that it is in
 * `prepared`, `unresolved_commits`, `early_commits` and `ended`. FORGOTTEN means that `is_forgotten` returns True.
 */
mtype = { INIT, PREPARED, UNRESOLVED, EARLY, ENDED, FORGOTTEN };

/* A coordinator has the states INIT and PREPARED too. DONE stands for all states after the decision. */
mtype = { PREPARING, ABORTING, DONE };

/* A shard answers with an outcome, with PREPARED, or with one of these. */
mtype = { FAILED, LOCKED, EXECUTED, SESSION_EXPIRED };

/* The guarantees. */
mtype = {
    ATOMICITY,                  /* All shards end an attempt with the same outcome. */
    ISOLATION,                  /* The comparisons still hold when the writes are applied. */
    ACKNOWLEDGED_COMMITS,       /* A response to the client names the branch that commits. */
    FAILED_ATTEMPT_ABORTS,      /* An attempt that ends with a definite error or a retry never commits. */
    REJECTED_IS_NOT_EXECUTED,   /* A participant's error means that no attempt has executed the request. */
    MISMATCH_WROTE_NOTHING,     /* "Comparison failed" means that no attempt has written. */
    AT_MOST_ONCE,               /* At most one attempt commits. */
    REAL_TIME_READS,            /* A strong read sees a write that was acknowledged or readable before it. */
    LOCKS_RELEASED,             /* The pushes alone release all locks and resolve all commits. */
    VALID_TRANSITIONS           /* The coordinator makes no transition that would halt its node. */
};

/*
 * The protocol does not have these properties, so they are checked only if ONLY names them. The first two are why
 * a client must not trust a definite error after an unknown outcome (`final_error` in kvclient/_retry.py).
 */
mtype = {
    REJECTION_IS_FINAL,         /* After a participant's error, no other attempt executes the request. */
    REFUSED_IS_NOT_EXECUTED,    /* The anchor's own error means that no attempt has executed the request. */
    RESOLVE_MATCHES_OUTCOME     /* No shard is asked to abort an attempt that it has committed. */
};

/* The deliberate bugs. The first two are earlier rules of kvnode. */
mtype = {
    OLD_IS_NEW, OLD_DECIDE, DECIDE_IGNORES_PREPARED, SESSION_WITHOUT_AFTER, PUSH_ABORTS_WITH_ALL_VOTES,
    PUSH_LOGS_NO_ABORT, ONLY_ANCHOR_PUSHES, ERROR_PROVES_NO_VOTE, FAILED_MEANS_ABORTED, FORGET_EARLY,
    READ_IGNORES_LOCKS, PUT_IGNORES_LOCKS, EARLY_COMMIT_NOT_KEPT, PUSH_IGNORES_EARLY_COMMIT,
    PUSH_RESOLVES_EARLY
};

/* A set of shards, attempts or outcomes is a bit mask. */
#define only(member) (1 << (member))
#define has(set, member) (((set) & only(member)) != 0)
#define add(set, member) set = set | only(member)
#define remove(set, member) set = set & ~only(member)
#define ALL_SHARDS (only(SHARDS) - 1)

#define is_commit(outcome) ((outcome) == THEN || (outcome) == ELSE)
#define max(a, b) ((a) > (b) -> (a) : (b))

/* ---- state ------------------------------------------------------------------------------------------------- */

typedef Attempt {
    /* The replicated state of each shard. */
    mtype state[SHARDS] = INIT;
    mtype outcome[SHARDS];
    byte voted;                 /* The shards that have ever voted. */
    bool has_mismatch;          /* A comparison has failed in one of these votes. */

    /* The memory of the coordinator. */
    mtype coordinator = INIT;
    byte coordinator_votes;
    byte resolved;              /* The shards that have confirmed the commit. */

    /* The requests in the network. */
    byte prepares;              /* The shards that a PrepareRequest may reach. */
    byte decides;               /* The outcomes that a DecideRequest asks for. */
    byte resolves;              /* The outcomes that a ResolveRequest carries. */
    mtype early;                /* The commit in the ResolveRequests that do not wait for the decision. */

    /* The history, which only the checks read. */
    mtype applied;              /* The outcome with which the first shard released its locks. */
    mtype reported              /* The outcome that the coordinator has reported for this attempt. */
};
Attempt attempt[ATTEMPTS];

byte locks[SHARDS];             /* The attempts that hold the lock on the shard's key. */
bool is_replaced[SHARDS];       /* The key no longer has the revision that the request compares. */
byte prepared_for_request;      /* The attempts that are in the anchor's TransactionTable._requests. */

/*
 * ClientSessions on the anchor. Times and sequence numbers are only ever compared with those of the request. So
 * 0 stands for all lower values, and STARTED or SEQUENCE for the request's value and all higher ones.
 */
#define STARTED 1
#define SEQUENCE 1
typedef Session {
    bit exists;
    bit after;
    bit forgotten;
    bit active_at;
    mtype result                /* The stored result of the request, or NONE. */
};
Session session;
bit session_horizon;

/* More history for the checks. */
mtype executed;                 /* The branch that the request has executed, or NONE. */
bool is_write_visible;          /* A client has a response that confirms the writes, or could have read one. */
bool is_rejection_reported;     /* This doubles some states, so it is set only for REJECTION_IS_FINAL. */

bool has_recovered;

/* These variables live only within one step. A shard's handlers leave their response in `answer`. */
hidden byte answer, each_attempt, each_shard, other_shard, each_outcome;

#define branch_of_votes(t) (attempt[t].has_mismatch -> ELSE : THEN)

inline check(property, holds) {
    if
    :: (ONLY == NONE || ONLY == property) && !(holds) ->
        printf("violated: %e\n", property);
        assert(false)
    :: else
    fi
}

/* ---- client sessions: kvnode/shard/client_sessions.py ------------------------------------------------------ */

/* ClientSessions.find returns None. */
#define find_accepts ( \
    session.result == NONE && SEQUENCE > session.forgotten && \
    STARTED > (session.exists -> session.after : session_horizon))

/* ClientSessions.is_new */
#define is_new (session.exists -> \
    (session.result == NONE && SEQUENCE > session.forgotten && (STARTED > session.after || BUG == OLD_IS_NEW)) : \
    (STARTED > session_horizon))

/* ClientSessions.record does this for the request, and for every later one of the same client. */
inline touch_session() {
    if
    :: !session.exists ->
        session.exists = true;
        session.after = (BUG == SESSION_WITHOUT_AFTER -> 0 : session_horizon)
    :: else
    fi;
    session.active_at = STARTED
}

/* Other requests change the sessions in the anchor's shard. */
proctype OtherRequests() provided (!has_recovered) {
    do
    :: d_step { /* ClientSessions.record, which may recreate an evicted session */
        !session.exists ->
        printf("another write of the client creates its session\n");
        touch_session()
    }
    :: d_step { /* ClientSessions._forget_up_to */
        session.exists && (session.forgotten < SEQUENCE || session.result != NONE) ->
        printf("the session forgets its results up to the request\n");
        session.forgotten = SEQUENCE;
        session.result = NONE
    }
    :: d_step { /* ClientSessions._drop_longest_idle */
        session.exists ->
        printf("the anchor evicts the session\n");
        session_horizon = max(session_horizon, session.active_at);
        session.exists = false;
        session.after = 0;
        session.forgotten = 0;
        session.active_at = 0;
        session.result = NONE
    }
    :: d_step { /* ClientSessions._drop_longest_idle */
        session_horizon < STARTED ->
        printf("the anchor evicts the session of another client\n");
        session_horizon = STARTED
    }
    od
}

/* ---- a shard: kvnode/shard/transaction_requests.py and prepared_transactions.py ---------------------------- */

/* TransactionTable._remember */
inline remember(t, s, decided) {
    attempt[t].outcome[s] = decided;
    attempt[t].state[s] = (s == ANCHOR && is_commit(decided) && BUG != FORGET_EARLY -> UNRESOLVED : ENDED)
}

/* TransactionTable._release and PreparedTransactions._end, for an attempt that is prepared */
inline release_and_apply(t, s, decided) {
    check(ATOMICITY, attempt[t].applied == NONE || attempt[t].applied == decided);
    check(ATOMICITY, decided == ABORT || attempt[t].voted == ALL_SHARDS);
    attempt[t].applied = decided;
    remove(locks[s], t);
    if
    :: decided == THEN ->
        check(ISOLATION, !is_replaced[s]);
        is_replaced[s] = true;
        is_write_visible = true
    :: else
    fi;
    remember(t, s, decided)
}

/* transaction_requests.prepare, PreparedTransactions.on_prepare, _check_request and _vote */
inline prepare(t, s) {
    if
    :: attempt[t].state[s] == PREPARED -> answer = PREPARED
    :: attempt[t].state[s] == FORGOTTEN -> answer = ABORT
    :: attempt[t].state[s] == UNRESOLVED || attempt[t].state[s] == EARLY || attempt[t].state[s] == ENDED ->
        answer = attempt[t].outcome[s]
    :: attempt[t].state[s] == INIT ->
        if
        :: s == ANCHOR && !find_accepts -> answer = (session.result != NONE -> EXECUTED : SESSION_EXPIRED)
        :: else ->
            if
            :: locks[s] != 0 || (s == ANCHOR && prepared_for_request != 0) -> answer = LOCKED
            :: else -> /* TransactionTable.on_prepare */
                attempt[t].state[s] = PREPARED;
                add(locks[s], t);
                add(attempt[t].voted, s);
                attempt[t].has_mismatch = attempt[t].has_mismatch || is_replaced[s];
                if :: s == ANCHOR -> add(prepared_for_request, t) :: else fi;
                answer = PREPARED
            fi
        fi
    fi;
    printf("attempt %d: shard %d answers a prepare with %e\n", t, s, answer)
}

/* transaction_requests.decide, PreparedTransactions.on_decide and TransactionTable.on_decide */
inline decide(t, requested) {
    if
    :: attempt[t].state[ANCHOR] == INIT -> remember(t, ANCHOR, ABORT)
    :: attempt[t].state[ANCHOR] == PREPARED ->
        remove(prepared_for_request, t);
        if
        :: is_commit(requested) -> /* ClientSessions.record */
            check(AT_MOST_ONCE, executed == NONE);
            executed = requested;
            touch_session();
            session.result = requested
        :: else
        fi;
        release_and_apply(t, ANCHOR, requested)
    :: else
    fi;
    answer = (attempt[t].state[ANCHOR] == FORGOTTEN -> FAILED : attempt[t].outcome[ANCHOR]);
    printf("attempt %d: the anchor is asked to decide %e, and answers %e\n", t, requested, answer)
}

/* If no result is stored, transaction_requests.decide may be unable to tell whether the request is executed. */
#define cannot_tell (BUG != OLD_DECIDE && \
    (!is_new || (prepared_for_request != 0 && BUG != DECIDE_IGNORES_PREPARED)))

/* transaction_requests.status with `push`, and PreparedTransactions.on_resolve with `unless_voted` */
inline status(t, s) {
    if
    :: attempt[t].state[s] == INIT ->
        printf("attempt %d: shard %d refuses its vote to a push\n", t, s);
        if :: BUG != PUSH_LOGS_NO_ABORT -> remember(t, s, ABORT) :: else fi;
        answer = ABORT
    :: attempt[t].state[s] == PREPARED -> answer = PREPARED
    :: attempt[t].state[s] == FORGOTTEN -> answer = FAILED
    :: else -> answer = attempt[t].outcome[s]
    fi
}

/* transaction_requests.resolve, PreparedTransactions.on_resolve and TransactionTable.on_resolve */
inline resolve(t, s, decided) {
    printf("attempt %d: shard %d is asked to resolve it with %e\n", t, s, decided);
    check(RESOLVE_MATCHES_OUTCOME,
        ONLY == NONE || attempt[t].state[s] != ENDED || attempt[t].outcome[s] == decided);
    if
    :: attempt[t].state[s] == PREPARED -> release_and_apply(t, s, decided)
    :: attempt[t].state[s] == INIT && decided == ABORT -> remember(t, s, ABORT)
    :: else
    fi;
    if /* Coordinator.on_resolved or push.resend_commit receives the response. A commit needs a vote. */
    :: is_commit(decided) && attempt[t].state[s] != INIT -> add(attempt[t].resolved, s)
    :: else
    fi
}

/* The same for a request with `early`. The shard keeps the commit, because the anchor may not know of it. */
inline resolve_early(t, s) {
    resolve(t, s, attempt[t].early);
    if :: BUG != EARLY_COMMIT_NOT_KEPT -> attempt[t].state[s] = EARLY :: else fi
}

/* TransactionTable._on_anchor_decided learns from a later ResolveRequest that the anchor has decided. */
#define may_drop_early(t, s) (attempt[t].state[s] == EARLY && attempt[t].state[ANCHOR] != PREPARED)

/* Coordinator.on_resolved or push.resend_commit has sent a ForgetCommand, and TransactionTable.on_forget applies it. */
#define may_forget(t) ( \
    attempt[t].state[ANCHOR] == UNRESOLVED && (attempt[t].resolved | only(ANCHOR)) == ALL_SHARDS)

inline forget(t) {
    printf("attempt %d: the anchor allows the eviction of the commit\n", t);
    attempt[t].state[ANCHOR] = ENDED
}

/*
 * TransactionTable._remember evicts an outcome and raises the horizon. The outcome may be that of any other
 * transaction, so the horizon can also pass an attempt that the shard has never seen. The model has no start
 * times, and so covers every order of them.
 */
#define may_evict(t, s) (attempt[t].state[s] == ENDED || attempt[t].state[s] == INIT)

inline evict(t, s) {
    printf("attempt %d: shard %d evicts the outcomes up to it\n", t, s);
    attempt[t].state[s] = FORGOTTEN;
    attempt[t].outcome[s] = NONE
}

/* ---- the coordinator: kvnode/protocol/two_phase_commit/attempt.py and coordinator.py ----------------------- */

/*
 * The client receives a TxnResponse. After ELSE, a later write would violate AT_MOST_ONCE or ISOLATION, so this
 * checks only the past.
 */
inline respond(branch) {
    printf("the client receives the response %e\n", branch);
    if
    :: branch == THEN -> is_write_visible = true
    :: else -> check(MISMATCH_WROTE_NOTHING, executed != THEN)
    fi
}

/* Attempt._stored */
inline respond_with_stored_result() {
    check(ACKNOWLEDGED_COMMITS, session.result == executed);
    respond(session.result)
}

/* The coordinator leaves its state, and drops what it no longer needs, so that equal states are merged. */
inline become(t, next) {
    attempt[t].coordinator = next;
    attempt[t].coordinator_votes = 0
}

/* Attempt._abort with `is_certain`, and Coordinator.on_refused */
inline abort_everywhere(t) {
    printf("attempt %d: the coordinator aborts it everywhere\n", t);
    become(t, DONE);
    attempt[t].reported = ABORT;
    add(attempt[t].decides, ABORT);
    add(attempt[t].resolves, ABORT)
}

/* Attempt._abort without `is_certain`, and Coordinator.abandon */
inline abandon(t) {
    printf("attempt %d: the coordinator asks the anchor to abort it\n", t);
    become(t, ABORTING);
    add(attempt[t].decides, ABORT)
}

/* Attempt._on_vote and Coordinator.on_yes */
inline on_vote(t, s, is_only_copy) {
    if
    :: answer == LOCKED /* The shard's leader waits for the lock, or the LeaderCall tries again. */
    :: answer == PREPARED ->
        add(attempt[t].coordinator_votes, s);
        if
        :: attempt[t].coordinator_votes == ALL_SHARDS ->
            become(t, PREPARED);
            attempt[t].reported = branch_of_votes(t);
            respond(attempt[t].reported);
            add(attempt[t].decides, attempt[t].reported);
            attempt[t].early = attempt[t].reported /* If these requests are lost, it is as if none were sent. */
        :: else
        fi
    :: else ->
        if :: is_only_copy -> remove(attempt[t].prepares, s) :: else fi;
        if :: answer == EXECUTED -> respond_with_stored_result() :: else fi;
        if
        :: answer == EXECUTED || is_only_copy -> abort_everywhere(t)
        :: else -> abandon(t)
        fi
    fi
}

/* An attempt that has all votes and no decision counts as executed, because its client may have the response. */
inline check_not_executed(property) {
    check(property, executed == NONE);
    for (each_attempt : 0 .. ATTEMPTS - 1) {
        check(property, attempt[each_attempt].voted != ALL_SHARDS || attempt[each_attempt].state[ANCHOR] != PREPARED)
    }
    skip
}

/* Attempt._on_decided and Coordinator.on_decided */
inline on_decided(t) {
    if
    :: answer == FAILED && BUG != FAILED_MEANS_ABORTED /* Attempt._lose_decision reports OUTCOME_UNKNOWN. */
    :: else ->
        answer = (answer == FAILED -> ABORT : answer);
        check(VALID_TRANSITIONS, attempt[t].coordinator == ABORTING || is_commit(answer));
        add(attempt[t].resolves, answer);
        if
        :: attempt[t].coordinator == PREPARED /* The client already has its response. */
        :: attempt[t].coordinator == ABORTING && session.result != NONE -> respond_with_stored_result()
        :: attempt[t].coordinator == ABORTING && session.result == NONE && answer == ABORT ->
            attempt[t].reported = ABORT;
            if
            :: !cannot_tell -> /* The worst case is that a participant's error has caused the abort. */
                printf("the client receives the participant's error\n");
                check_not_executed(REJECTED_IS_NOT_EXECUTED);
                is_rejection_reported = (ONLY == REJECTION_IS_FINAL)
            :: else /* Coordinate._on_outcome retries, or reports an error that covers only this attempt. */
            fi
        :: else /* The result of the commit was evicted, so Attempt._stored reports OUTCOME_UNKNOWN. */
        fi
    fi;
    become(t, DONE)
}

#define is_preparing(t) (attempt[t].coordinator == PREPARING)
#define awaits_vote(t, s) (is_preparing(t) && !has(attempt[t].coordinator_votes, s))

/* LeaderCall.was_certain_on can be true only if no copy of the anchor's prepare has taken effect. */
#define may_be_only_copy(t) (is_preparing(t) && !has(attempt[t].voted, ANCHOR))

/* ---- pushes: kvnode/protocol/two_phase_commit/push.py ------------------------------------------------------ */

/*
 * push.push sends the anchor's answer to the participants, and treats FAILED as an abort. For a commit,
 * push.resend_commit sends the same requests.
 */
inline on_push_decided(t) {
    add(attempt[t].resolves, (answer == FAILED -> ABORT : answer))
}

/* push.force_decision asks the anchor first, and the other shards only if the anchor has voted. */
#define push_asks(t, s) (s == ANCHOR -> attempt[t].voted != 0 : has(attempt[t].voted, ANCHOR))

/*
 * push.force_decision receives a shard's status. A push can find every vote that has ever existed, because
 * transaction_requests.status uses no read index, and so a deposed leader may answer from an old state.
 */
inline on_status(t, s) {
    if
    :: answer == PREPARED && attempt[t].voted != ALL_SHARDS
    :: answer == PREPARED && attempt[t].voted == ALL_SHARDS ->
        add(attempt[t].decides, (BUG == PUSH_ABORTS_WITH_ALL_VOTES -> ABORT : branch_of_votes(t)));
        if :: BUG == PUSH_RESOLVES_EARLY -> attempt[t].early = branch_of_votes(t) :: else fi
    :: answer != PREPARED && s == ANCHOR -> on_push_decided(t)
    :: answer != PREPARED && s != ANCHOR ->
        add(attempt[t].decides, (is_commit(answer) && BUG != PUSH_IGNORES_EARLY_COMMIT -> answer : ABORT))
    fi
}

/*
 * The pushes get each status that needs no log entry. Every step that changes a shard ends with this. Separate
 * steps would reach the same states of the shards, but with many more combinations of requests.
 */
inline poll(t) {
    for (other_shard : 0 .. SHARDS - 1) {
        if
        :: push_asks(t, other_shard) && attempt[t].state[other_shard] != INIT ->
            status(t, other_shard);
            on_status(t, other_shard)
        :: else
        fi
    }
    skip
}

/* ---- the steps of an attempt ------------------------------------------------------------------------------- */

proctype Coordinator(byte t) provided (!has_recovered) {
    d_step { /* Coordinate._prepare and Attempt.begin */
        t == 0 || attempt[t - 1].coordinator != INIT ->
        printf("attempt %d begins\n", t);
        become(t, PREPARING);
        attempt[t].prepares = ALL_SHARDS
    }
    do
    :: d_step { /* The anchor answers the only copy of its prepare. */
        may_be_only_copy(t) ->
        prepare(t, ANCHOR);
        on_vote(t, ANCHOR, true);
        poll(t)
    }
    :: d_step { /* Attempt._on_vote receives an error for that copy, such as NO_SPACE. */
        may_be_only_copy(t) ->
        printf("attempt %d: the anchor refuses the only copy of its prepare\n", t);
        check(REFUSED_IS_NOT_EXECUTED, ONLY == NONE || executed == NONE);
        remove(attempt[t].prepares, ANCHOR);
        abort_everywhere(t)
    }
    :: d_step { /* Any other prepare fails or times out, the response is too large, or the client cancels. */
        is_preparing(t) ->
        if
        :: BUG == ERROR_PROVES_NO_VOTE -> abort_everywhere(t)
        :: else -> abandon(t)
        fi
    }
    :: d_step { /* The anchor answers the coordinator's DecideRequest. */
        attempt[t].coordinator == PREPARED || attempt[t].coordinator == ABORTING ->
        each_outcome = (attempt[t].coordinator == PREPARED -> branch_of_votes(t) : ABORT);
        decide(t, each_outcome);
        on_decided(t);
        poll(t)
    }
    od
}

/* A DecideRequest reaches the anchor, or a ResolveRequest another shard. No coordinator waits for the answer. */
#define is_sent(t, s, outcome) has((s == ANCHOR -> attempt[t].decides : attempt[t].resolves), outcome)

inline deliver(t, s, requested) {
    if
    :: s == ANCHOR -> decide(t, requested); on_push_decided(t)
    :: else -> resolve(t, s, requested)
    fi
}

proctype Shard(byte t; byte s) provided (!has_recovered) {
    do
    :: d_step { /* A copy of the prepare arrives, and the coordinator receives the response. */
        awaits_vote(t, s) -> prepare(t, s); on_vote(t, s, false); poll(t)
    }
    :: d_step { /* The response is lost or ignored. Such a copy can have an effect only in the state INIT. */
        has(attempt[t].prepares, s) && attempt[t].state[s] == INIT -> prepare(t, s); poll(t)
    }
    :: d_step { /* A push arrives before the prepare. */
        push_asks(t, s) && attempt[t].state[s] == INIT -> status(t, s); on_status(t, s); poll(t)
    }
    :: d_step { is_sent(t, s, ABORT) -> deliver(t, s, ABORT); poll(t) }
    :: d_step { is_sent(t, s, THEN) -> deliver(t, s, THEN); poll(t) }
    :: d_step { is_sent(t, s, ELSE) -> deliver(t, s, ELSE); poll(t) }
    :: d_step { /* In any other state, the request has the effect of the one that follows the decision. */
        s != ANCHOR && attempt[t].early != NONE && attempt[t].state[s] == PREPARED -> resolve_early(t, s); poll(t)
    }
    :: d_step { may_drop_early(t, s) -> attempt[t].state[s] = ENDED }
    :: d_step { s == ANCHOR && may_forget(t) -> forget(t) }
    :: d_step { EVICT_OUTCOMES && attempt[t].coordinator != INIT && may_evict(t, s) -> evict(t, s); poll(t) }
    od
}

/*
 * The shortcut in Coordinate._prepare reports a failed comparison without any attempt, if can_never_match and
 * is_new hold. An attempt may begin in the same state, because the coordinator's replica may lag.
 */
proctype Shortcut() provided (!has_recovered) {
    do
    :: d_step {
        is_replaced[ANCHOR] && is_new ->
        printf("a coordinator finds that the comparison can never hold\n");
        respond(ELSE)
    }
    od
}

/* ---- other clients ----------------------------------------------------------------------------------------- */

proctype OtherClients(byte s) provided (!has_recovered) {
    do
    :: d_step { /* StateMachine._put_or_delete_key */
        s < PUTS && !is_replaced[s] && (locks[s] == 0 || BUG == PUT_IGNORES_LOCKS) ->
        printf("another client writes the key in shard %d\n", s);
        is_replaced[s] = true
    }
    /*
     * Planner.plan_read and Get.serve. A strong read waits for the votes at or below its read index. The oldest
     * state that it can return is therefore the first one without a lock, and the read takes effect there.
     */
    :: d_step {
        is_write_visible && (locks[s] == 0 || BUG == READ_IGNORES_LOCKS) ->
        printf("another client reads the key in shard %d\n", s);
        check(REAL_TIME_READS, is_replaced[s])
    }
    od
}

/* ---- the end of every schedule ----------------------------------------------------------------------------- */

/* Pushes.push runs push.push for a prepared attempt in shard `s`, and no message is lost. */
inline complete_push(t, s) {
    for (other_shard : 0 .. SHARDS - 1) {
        if :: push_asks(t, other_shard) -> status(t, other_shard); on_status(t, other_shard) :: else fi
    }
    for (each_outcome : 1 .. 3) {
        if :: is_sent(t, ANCHOR, each_outcome) -> deliver(t, ANCHOR, each_outcome) :: else fi;
        if :: s != ANCHOR && is_sent(t, s, each_outcome) -> resolve(t, s, each_outcome) :: else fi
    }
    skip
}

/* Pushes.push runs push.resend_commit for an unresolved commit, and no message is lost. */
inline complete_resend(t) {
    each_outcome = attempt[t].outcome[ANCHOR];
    for (other_shard : 1 .. SHARDS - 1) {
        resolve(t, other_shard, each_outcome)
    }
    if :: may_forget(t) -> forget(t) :: else fi
}

inline lose_messages_and_memory(t) {
    become(t, DONE);
    attempt[t].resolved = 0;
    attempt[t].prepares = 0;
    attempt[t].decides = 0;
    attempt[t].resolves = 0;
    attempt[t].early = NONE
}

/* Pushes.step, on the leader of each shard */
inline recover(t) {
    for (each_shard : 0 .. SHARDS - 1) {
        lose_messages_and_memory(t);
        if
        :: attempt[t].state[each_shard] == PREPARED && (each_shard == ANCHOR || BUG != ONLY_ANCHOR_PUSHES) ->
            complete_push(t, each_shard)
        :: else
        fi
    }
    if :: attempt[t].state[ANCHOR] == UNRESOLVED -> complete_resend(t) :: else fi;
    lose_messages_and_memory(t)
}

/*
 * In any state, all nodes may restart and lose their messages. The pushes must then finish every attempt from
 * the logs alone, and the result must agree with all that the clients have been told.
 */
proctype Recovery() {
    d_step {
        printf("all nodes restart\n");
        has_recovered = true;
        for (each_attempt : 0 .. ATTEMPTS - 1) {
            recover(each_attempt);
            check(LOCKS_RELEASED, attempt[each_attempt].state[ANCHOR] != UNRESOLVED);
            if
            :: is_commit(attempt[each_attempt].reported) ->
                check(ACKNOWLEDGED_COMMITS, attempt[each_attempt].applied == attempt[each_attempt].reported)
            :: attempt[each_attempt].reported == ABORT ->
                check(FAILED_ATTEMPT_ABORTS, !is_commit(attempt[each_attempt].applied))
            :: else
            fi
        }
        for (each_shard : 0 .. SHARDS - 1) {
            check(LOCKS_RELEASED, locks[each_shard] == 0);
            check(ATOMICITY, executed != THEN || is_replaced[each_shard])
        }
        check(REJECTION_IS_FINAL, !is_rejection_reported || executed == NONE)
    };
    false /* The schedule ends here. The search ignores that the processes are blocked. */
}

init {
    byte t, s;
    atomic {
        for (t : 0 .. ATTEMPTS - 1) {
            run Coordinator(t);
            for (s : 0 .. SHARDS - 1) {
                run Shard(t, s)
            }
        }
        for (s : 0 .. SHARDS - 1) {
            run OtherClients(s)
        }
        if :: EVICT_RESULTS -> run OtherRequests() :: else fi;
        run Shortcut();
        run Recovery()
    }
}
