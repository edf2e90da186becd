package inbox

import (
	"context"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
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

func (h *heartbeats) abandon(number int32) {
	h.abandoned = append(h.abandoned[max(0, len(h.abandoned)+1-mostAbandoned):], number)
}

// hasAbandoned reports whether a lock may belong to one of our own dead connections, which is part of an outage.
func (w *watchdog) hasAbandoned() bool {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return len(w.heartbeats.abandoned) > 0
}

func (w *watchdog) isSlow(t *watch) bool {
	return t.isLive() && t.session != nil && w.now-t.started >= slowAfter
}

// scheduleHeartbeat starts a heartbeat if one is due. The caller holds the mutex.
func (w *watchdog) scheduleHeartbeat() {
	h := &w.heartbeats
	if h.cancel != nil || w.now < h.next || (len(h.abandoned) == 0 && !w.any(w.isSlow)) {
		return
	}
	ctx, cancel := context.WithCancel(untraced(context.Background()))
	h.next, h.cancel = w.now+heartbeatInterval, cancel
	h.ended = background(func() {
		defer cancel()
		if w.observe(ctx) {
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

// observe tells each slow transaction what its session is doing. It returns whether the server has answered.
func (w *watchdog) observe(ctx context.Context) bool {
	request, waits := []observed{}, map[*watch]*wait{}
	w.mutex.Lock()
	for t := range w.open {
		if w.isSlow(t) {
			request, waits[t] = append(request, observed{t.number, t.backend, (w.now - t.started).Seconds()}), t.wait
		}
	}
	for _, number := range w.heartbeats.abandoned {
		request = append(request, observed{Number: number})
	}
	w.mutex.Unlock()

	var sessions map[string]seen
	answer, err := w.ask(ctx, observeSQL, request)
	if err == nil {
		err = json.Unmarshal([]byte(answer), &sessions)
	}
	if err != nil && ctx.Err() == nil {
		w.config.Logger.Warn("cannot send a heartbeat", "error", err)
	}
	stateOf := func(number int32) seen {
		if state, found := sessions[strconv.Itoa(int(number))]; found {
			return state
		}
		return seenUnknown
	}

	w.mutex.Lock()
	defer w.mutex.Unlock()
	for t, wait := range waits {
		state := stateOf(t.number)
		if wait.seen = append(wait.seen[max(0, len(wait.seen)-1):], state); state == seenWorking && !t.isAborted {
			t.noteAnswer()
		}
	}
	// A transaction that was aborted in the meantime can be forgotten too, because no session returns.
	w.heartbeats.abandoned = slices.DeleteFunc(w.heartbeats.abandoned, func(number int32) bool { return stateOf(number) == seenGone })
	return !isDisconnection(err)
}

// lookForFrozen terminates the sessions of a frozen process that blocks this one or is retrying a message.
func (w *watchdog) lookForFrozen(ctx context.Context) {
	var live []int32
	w.mutex.Lock()
	for t := range w.open {
		if t.isLive() {
			live = append(live, t.number)
		}
	}
	if live == nil {
		live = []int32{0}
	}
	request := map[string][]int32{"live": live, "abandoned": append([]int32{}, w.heartbeats.abandoned...)}
	w.mutex.Unlock()

	ended, err := w.ask(ctx, terminateSQL, request)
	if err != nil && w.fallbacks.optional("inbox_heartbeat", err) == nil {
		ended, err = w.ask(ctx, strings.Replace(terminateSQL, "postrider.inbox_heartbeat(number)", "generate_series(1, 0)", 1), request)
	}
	if err == nil && ended != "0" {
		w.config.Logger.Warn("terminated " + ended + " database sessions of a frozen consumer")
	} else if err != nil && ctx.Err() == nil {
		w.config.Logger.Warn("cannot check for frozen consumers", "error", err)
	}
}

func (w *watchdog) ask(ctx context.Context, query string, request any) (string, error) {
	encoded, _ := json.Marshal(request) // Numbers always have an encoding.
	return w.fetch(probe{Context: ctx, limit: min(w.deadline(), heartbeatLimit)}, query, string(encoded))
}
