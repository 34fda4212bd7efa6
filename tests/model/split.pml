/*
 * A model of the handover of a split for the model checker Spin. docs/protocols/split.md describes the
 * protocol, and test_split.py runs the searches. The comments name the Python code of each step.
 *
 * Three nodes replicate one shard. The cluster map is an atomic register, and nodes learn its versions late or
 * never. Shards do not interact during a handover, so one shard stands for all of them.
 *
 * These abstractions keep the search small:
 *
 * - A log is its length, the term of its last entry, and the set of the client writes in it.
 * - An append carries the leader's whole log. It arrives never, once or many times, and at any later time.
 * - A leader may send an entry before it has synced it, and then lose it in a crash.
 * - An election is one step of a candidate and one voter.
 * - The coordinator keeps the votes that it has received, however old they are.
 */

#ifndef BUG /* One of the deliberate bugs below. */
#define BUG NONE
#endif

#define NONE 0
#define MAJORITY_SUFFICES 1
#define NO_LEADER_AMONG_VOTES 2
#define FREEZE_IS_NOT_DURABLE 3
#define VOTE_WITH_PENDING_WRITE 4
#define VOTE_OF_EARLIER_FREEZE 5
#define FROZEN_LEADER_PROPOSES 6
#define LEASE_WHILE_FROZEN 7
#define APPEND_ACROSS_LAYOUTS 8

#define NODES 3
#define TERMS 2
#define FREEZES 2
#define STRONG 1 /* The bits of the two client writes. */
#define EVENTUAL 2

/* Even epochs are open, and odd ones are frozen. `decided` means that the split has followed the last one. */
byte epoch;
bool decided;

byte known[NODES]; /* The epoch that a node has on its disk. */
bool switched[NODES];
byte term[NODES];
bool leads[NODES];
byte length[NODES], last_term[NODES], data[NODES];
bool unsynced; /* The leader of term 1 has not synced its last entry. */
bool pending; /* Node 2 holds the eventual write. */
byte issued, acknowledged;
bool crashed;

byte sent_length[TERMS + 1], sent_data[TERMS + 1]; /* The newest append of each term. */

byte vote_epoch[NODES], vote_length[NODES], vote_term[NODES];
bool vote_leads[NODES];

byte child; /* The writes in the new shards, as the first node that has switched has copied them. */
bool new_write; /* The new shards have acknowledged a write. */

#define frozen(n) (known[n] % 2 == 1)
#define proposes(n) (leads[n] && !switched[n] && (!frozen(n) || BUG == FROZEN_LEADER_PROPOSES))
#define is_current(n) (vote_epoch[n] == epoch || (BUG == VOTE_OF_EARLIER_FREEZE && vote_epoch[n]))
#define agrees(n, m) (is_current(n) && vote_length[n] == vote_length[m] && vote_term[n] == vote_term[m])
#define agreeing(m) (agrees(0, m) + agrees(1, m) + agrees(2, m))
#define check(condition, name) if :: !(condition) -> printf(name); assert(false) :: else -> skip fi

inline append(n, write) {
  length[n]++;
  last_term[n] = term[n];
  data[n] = data[n] | write;
  sent_length[term[n]] = length[n];
  sent_data[term[n]] = data[n];
}

inline receive(n, t) {
  term[n] = t;
  leads[n] = false;
  length[n] = sent_length[t];
  last_term[n] = t;
  data[n] = sent_data[t];
  if
  :: n == 0 -> unsynced = false
  :: else -> skip
  fi
}

#define may_receive(n, t) \
  (sent_length[t] && t >= term[n] && !(leads[n] && term[n] == t) && (last_term[n] < t || length[n] < sent_length[t]))
#define holds(n, m) (term[n] == term[m] && last_term[n] == term[m] && length[n] == length[m])

proctype node(byte me; byte next; byte other) {
  do
  /* ---- Raft and the clients ------------------------------------------------------------------------------ */
  :: d_step { proposes(me) && !(issued & STRONG) ->
       issued = issued | STRONG; append(me, STRONG); unsynced = (me == 0);
       printf("node %d proposes the strong write\n", me) }
  :: d_step { me == 0 && unsynced -> unsynced = false }
  :: d_step { me == 2 && !frozen(me) && !switched[me] && !(issued & EVENTUAL) ->
       issued = issued | EVENTUAL; acknowledged = acknowledged | EVENTUAL; pending = true;
       printf("node %d acknowledges the eventual write\n", me) }
  :: d_step { proposes(me) && pending && !(data[me] & EVENTUAL) && !unsynced ->
       append(me, EVENTUAL); printf("node %d sequences the eventual write\n", me) }
  :: d_step { !switched[me] && may_receive(me, 1) && me != 0 ->
       receive(me, 1); printf("node %d takes the log of term 1\n", me) }
  :: d_step { !switched[me] && may_receive(me, 2) ->
       receive(me, 2); printf("node %d takes the log of term 2\n", me) }
  :: d_step { leads[me] && !switched[me] && !(me == 0 && unsynced) && (holds(next, me) || holds(other, me)) ->
       acknowledged = acknowledged | data[me];
       pending = pending && !(data[me] & data[2] & EVENTUAL) }
  :: d_step { !sent_length[2] && !switched[me] && !switched[next] && !leads[me] && length[me] >= length[next] ->
       term[me] = 2; term[next] = 2; leads[me] = true; leads[next] = false; append(me, 0);
       printf("node %d is elected\n", me) }
  :: d_step { !crashed && !switched[me] ->
       crashed = true; leads[me] = false;
       if
       :: me == 0 && unsynced -> unsynced = false; length[0]--; data[0] = data[0] & ~STRONG
       :: else -> skip
       fi;
       if
       :: BUG == FREEZE_IS_NOT_DURABLE -> known[me] = 0
       :: else -> skip
       fi;
       printf("node %d crashes\n", me) }
  /* A leader lease needs no message, so the appointed leaders of the new shards would not end it. */
  :: d_step { leads[me] && !switched[me] && (!frozen(me) || BUG == LEASE_WHILE_FROZEN) ->
       check(!new_write, "violated: NO_STALE_READ\n") }

  /* ---- the participant (kvnode/resharding/participant.py) ------------------------------------------------ */
  :: d_step { !decided && known[me] < epoch -> known[me] = epoch; printf("node %d stores map %d\n", me, epoch) }
  :: d_step { frozen(me) && !switched[me] && !(me == 0 && unsynced) &&
              (me != 2 || !pending || BUG == VOTE_WITH_PENDING_WRITE) && !decided ->
       vote_epoch[me] = known[me]; vote_length[me] = length[me]; vote_term[me] = last_term[me];
       vote_leads[me] = leads[me] && last_term[me] == term[me];
       printf("node %d votes for length %d\n", me, length[me]) }
  /* A node that has lost its copy in a crash makes it again, so it always switches with its present rows. */
  :: d_step { decided && !switched[me] ->
       printf("node %d switches\n", me);
       check(!(switched[next] || switched[other]) || data[me] == child, "violated: EQUAL_REPLICAS\n");
       switched[me] = true; leads[me] = false; child = data[me] }
  :: d_step { switched[me] && switched[next] -> new_write = true }
  :: d_step { BUG == APPEND_ACROSS_LAYOUTS && new_write && !switched[me] ->
       data[me] = data[me] | 4; printf("node %d takes an entry of a new shard\n", me) }
  :: d_step { switched[me] -> check((acknowledged & ~child) == 0, "violated: NO_LOST_WRITE\n") }

  /* ---- the coordinator (kvnode/resharding/coordinator.py, kvnode/protocol/placement/split.py) ------------ */
  :: d_step { !decided && epoch % 2 == 1 && is_current(me) && (vote_leads[me] || BUG == NO_LEADER_AMONG_VOTES) &&
              agreeing(me) >= (BUG == MAJORITY_SUFFICES -> 2 : NODES) ->
       decided = true; printf("the map commits the split\n") }
  :: d_step { me == 0 && !decided && epoch < 2 * FREEZES - 1 -> epoch++; printf("the map becomes %d\n", epoch) }
  od
}

init {
  byte n;
  atomic {
    for (n : 0 .. NODES - 1) {
      term[n] = 1; length[n] = 1; last_term[n] = 1
    }
    leads[0] = true;
    run node(0, 1, 2); run node(1, 2, 0); run node(2, 0, 1)
  }
}
