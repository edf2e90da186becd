package inbox

import (
	"context"
	"encoding/json"
	"slices"
	"time"
)

// Heartbeats show other processes that slow transactions are alive, and ask the server what their sessions are doing.
//
// The libraries of all languages send the same two statements, which are in crates/inbox/tests/watchdog.json. Both
// leave a role that the application has assumed, because that can neither see nor end its login's sessions.

const (
	// postrider.inbox_heartbeat allows 20 seconds.
	heartbeatInterval = 3 * time.Second
	// After a dead connection, another try must fit into those 20 seconds.
	heartbeatLimit = 10 * time.Second
	// How long a close waits for a heartbeat, whose commit cannot be cancelled.
	heartbeatWait = time.Second
	// A transaction needs heartbeats from this age on.
	slowAfter = time.Second
	// Limits the list during a long outage. Heartbeats take the other sessions for frozen if they block anything.
	mostAbandoned = 1000
	// The judge acts only on two observations in a row, because an answer may have been on its way during one.
	observationsKept = 2
	// No transaction has this number. A process without live transactions sends it, because only a heartbeat finds
	// the frozen processes that are retrying a message.
	noTransaction = 0
)

// The lock finds a session behind a pooler, and the pid finds one whose handler has ended the transaction. The
// answer to a statement that has just ended may be on its way, so that session counts as working.
const observeSQL = `select (
	with marked as materialized (
		select pid, objid::bigint as number from pg_locks
		where locktype = 'advisory' and classid = 1886352244 and objsubid = 2)
	select coalesce(json_object_agg(ours.number, coalesce((
		select case
			when a.wait_event = 'SyncRep' then 'committing'
			when a.state is null or a.state = 'disabled' then 'unknown'
			when a.state_change > clock_timestamp() - interval '2 seconds' then 'working'
			when left(a.state, 4) = 'idle' then 'idle'
			when a.wait_event_type = 'Client' then 'transferring'
			else 'working' end
		from pg_stat_activity a left join marked on marked.pid = a.pid and marked.number = ours.number
		where a.datname = current_database() and (marked.pid is not null or a.pid = ours.backend
			and a.usename = session_user and a.backend_start < now() - make_interval(secs => ours.age - 1))
		order by marked.pid limit 1), 'gone')), '{}')::text
	from json_to_recordset(login.request) as ours (number bigint, backend integer, age float8))
from (select $1::text::json as request, set_config('role', 'none', true) offset 0) as login`

// This sends the heartbeats, and terminates the sessions of frozen consumers and of our aborted transactions. The
// proof and the termination are one statement, because a pooler can give a session to another client at any time.
// Only a session that waits for its client is terminated, and so never a commit that awaits a standby.
const terminateSQL = `with request as materialized (
	select * from json_to_record($1::text::json) as request (live integer[], abandoned integer[])
), beat as materialized (
	select live, abandoned,
		array(select pid from unnest(live) as number, postrider.inbox_heartbeat(number) as pid) as silent
	from request
), login as materialized (
	select *, set_config('role', 'none', true) as role, set_config('synchronous_commit', 'local', true)
	from beat
)
select (
	with doomed as materialized (
		select a.pid, l.objid::bigint <> all (login.abandoned) as is_frozen
		from pg_locks l join pg_stat_activity a on a.pid = l.pid
		where l.locktype = 'advisory' and l.classid = 1886352244 and l.objsubid = 2
			and a.datname = current_database() and pg_has_role(a.usesysid, 'usage')
			and a.wait_event_type = 'Client' and l.objid::bigint <> all (login.live)
			and (l.objid::bigint = any (login.abandoned)
				or a.pid = any (login.silent) and a.state_change < clock_timestamp() - interval '10 seconds'))
	select count(case when pg_terminate_backend(pid) and is_frozen then 1 end)::text from doomed)
from login`

type heartbeats struct {
	next      time.Duration
	cancel    context.CancelFunc // Ends the one that is running, and is nil if there is none.
	ended     <-chan struct{}    // Closed at the end of the latest one.
	abandoned []int32            // The numbers of aborted transactions, whose sessions may still hold locks.
}

// abandon remembers an aborted transaction. If the list is full, it forgets the oldest one.
func (h *heartbeats) abandon(number int32) {
	h.abandoned = appendKeepingLast(h.abandoned, number, mostAbandoned)
}

func appendKeepingLast[T any](list []T, item T, limit int) []T {
	list = append(list, item)
	return list[max(0, len(list)-limit):]
}

// hasAbandoned reports whether a lock may belong to one of our own dead connections, which is part of an outage.
func (w *watchdog) hasAbandoned() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return len(w.heartbeats.abandoned) > 0
}

// isSlow reports whether a transaction needs heartbeats. One without a session has nothing that could be suspected.
func (w *watchdog) isSlow(t *watch) bool {
	return t.isLive() && t.session != nil && w.now-t.started >= slowAfter
}

// scheduleHeartbeat starts a heartbeat if one is due. The caller holds the mutex.
func (w *watchdog) scheduleHeartbeat() {
	h := &w.heartbeats
	isRunning := h.cancel != nil // A second one would take another connection from a server that is already slow.
	isDue := w.now >= h.next
	isNeeded := len(h.abandoned) > 0 || w.any(w.isSlow) // A loop whose transactions are quick sends none.
	if isRunning || !isDue || !isNeeded {
		return
	}
	ctx, cancel := context.WithCancel(untraced(context.Background()))
	h.next, h.cancel = w.now+heartbeatInterval, cancel
	h.ended = background(func() {
		defer cancel()
		// Without a connection, the second statement would only delay the next heartbeat.
		if isReachable := w.observe(ctx); isReachable {
			w.lookForFrozen(ctx)
		}
		w.mutex.Lock()
		defer w.mutex.Unlock()
		h.cancel = nil
	})
}

// observed identifies a session for observeSQL.
type observed struct {
	Number  int32   `json:"number"`
	Backend *int32  `json:"backend"`
	Age     float64 `json:"age"`
}

// sessionStates is the answer to observeSQL, by the number of the transaction.
type sessionStates map[int32]seen

// of returns seenUnknown if the server has not answered, so that silence counts neither for nor against a session.
func (s sessionStates) of(number int32) seen {
	if state, found := s[number]; found {
		return state
	}
	return seenUnknown
}

// observe tells each slow transaction what its session is doing. It returns whether the server has answered.
func (w *watchdog) observe(ctx context.Context) bool {
	request, waits := w.sessionsToObserve()
	var states sessionStates
	answer, err := w.ask(ctx, observeSQL, request)
	if err == nil {
		err = json.Unmarshal([]byte(answer), &states)
	}
	if err != nil && ctx.Err() == nil {
		w.config.Logger.Warn("cannot send a heartbeat", "error", err)
	}
	w.noteObservations(waits, states)
	return !isDisconnection(err)
}

// sessionsToObserve lists the sessions of the slow and the abandoned transactions. It also returns the current wait of
// each slow one, because the answer says nothing about a wait that begins after the question.
func (w *watchdog) sessionsToObserve() ([]observed, map[*watch]*wait) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	request, waits := []observed{}, map[*watch]*wait{}
	for t := range w.open {
		if w.isSlow(t) {
			request = append(request, observed{Number: t.number, Backend: t.backend, Age: (w.now - t.started).Seconds()})
			waits[t] = t.wait
		}
	}
	for _, number := range w.heartbeats.abandoned {
		request = append(request, observed{Number: number})
	}
	return request, waits
}

func (w *watchdog) noteObservations(waits map[*watch]*wait, states sessionStates) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	for t, wait := range waits {
		state := states.of(t.number)
		wait.seen = appendKeepingLast(wait.seen, state, observationsKept)
		// A working session shows that the database is alive, unless we have given up on it in the meantime.
		if state == seenWorking && !t.isAborted {
			t.noteAnswer()
		}
	}
	// A transaction that was aborted in the meantime can be forgotten too, because no session returns.
	isGone := func(number int32) bool { return states.of(number) == seenGone }
	w.heartbeats.abandoned = slices.DeleteFunc(w.heartbeats.abandoned, isGone)
}

// roll is the argument of terminateSQL. Its lists are never nil, which would be null in JSON and match no session.
type roll struct {
	Live      []int32 `json:"live"`
	Abandoned []int32 `json:"abandoned"`
}

func (w *watchdog) takeRoll() roll {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	r := roll{Abandoned: append([]int32{}, w.heartbeats.abandoned...)}
	for t := range w.open {
		if t.isLive() {
			r.Live = append(r.Live, t.number)
		}
	}
	if len(r.Live) == 0 {
		r.Live = []int32{noTransaction}
	}
	return r
}

// lookForFrozen terminates the sessions of a frozen process that blocks this one or is retrying a message.
func (w *watchdog) lookForFrozen(ctx context.Context) {
	ended, err := w.ask(ctx, terminateSQL, w.takeRoll())
	if err == nil && ended != "0" {
		w.config.Logger.Warn("terminated " + ended + " database sessions of a frozen consumer")
	} else if err != nil && ctx.Err() == nil {
		w.config.Logger.Warn("cannot check for frozen consumers", "error", err)
	}
}

// ask runs one of the two statements in a transaction of its own, with the request as JSON.
func (w *watchdog) ask(ctx context.Context, query string, request any) (string, error) {
	encoded, _ := json.Marshal(request) // Numbers always have an encoding.
	return w.fetch(probe{Context: ctx, limit: min(w.deadline(), heartbeatLimit)}, query, string(encoded))
}
