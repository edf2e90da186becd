package inbox

import (
	"cmp"
	"context"
	"encoding/json"
	"time"
)

// postrider.inbox_heartbeat allows 20 seconds.
const heartbeatInterval = 3 * time.Second

// ownSessions selects the other open transactions of the process $1, and whether the server is working for each.
// A session whose state is hidden counts as working.
const ownSessions = `with held as materialized (select * from pg_locks where locktype = 'advisory'),
	sessions as (
		select pid, (own.classid::bigint << 32) | own.objid::bigint as key,
			coalesce(a.state not like 'idle%', true) and a.wait_event_type is distinct from 'Client' as working
		from held own join held process using (pid) left join pg_stat_activity a using (pid)
		where own.objsubid = 1 and own.classid = process.objid and pid <> pg_backend_pid()
			and process.objsubid = 2 and process.classid = 1886352244 and process.objid::bigint = $1::bigint) `

// heartbeats is the state of the heartbeats, which are sent while any transaction is slow.
type heartbeats struct {
	next   time.Time
	cancel context.CancelFunc // Ends the latest one.

	// The heartbeats in a row that have not reached a primary.
	failures     int
	failingSince time.Time
	err          error
}

// lastingFailure ignores a single failure for a while, because the next heartbeat has a new connection.
func (h *heartbeats) lastingFailure(now time.Time, limit time.Duration) error {
	if h.failures >= 2 || now.Sub(h.failingSince) > limit {
		return h.err
	}
	return nil
}

// scheduleHeartbeat starts a heartbeat if one is due. The caller holds the mutex.
func (w *watchdog) scheduleHeartbeat(now time.Time, needed bool) {
	h := &w.heartbeats
	if !needed {
		h.failures, h.failingSince, h.err = 0, time.Time{}, nil
	}
	if !needed || now.Before(h.next) {
		return
	}
	limit := w.deadline()
	if h.failures == 0 {
		limit = min(limit, 10*time.Second) // After a dead connection, another try must fit into the 20 seconds.
	}
	ctx, cancel := context.WithCancel(context.Background())
	// The next one does not wait for a driver that ignores the deadline.
	h.next, h.cancel = now.Add(limit+heartbeatInterval), cancel
	go func() {
		defer cancel()
		err := w.beat(probe{Context: untraced(ctx), limit: limit})
		w.mutex.Lock()
		defer w.mutex.Unlock()
		h.next = now.Add(heartbeatInterval)
		if isUnreachable(err) {
			h.failures, h.failingSince, h.err = h.failures+1, cmp.Or(h.failingSince, now), err
		} else {
			h.failures, h.failingSince, h.err = 0, time.Time{}, nil
		}
	}()
}

// stopHeartbeat ends a heartbeat that has outlasted the slow transactions, so that it keeps no connection open.
func (w *watchdog) stopHeartbeat() {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	if w.heartbeats.cancel != nil {
		w.heartbeats.cancel()
	}
}

// beat shows that this process is alive, ends the sessions of a frozen one that blocks it, and inspects its own.
func (w *watchdog) beat(ctx context.Context) error {
	const query = `select count(pg_terminate_backend(pid))::text from postrider.inbox_heartbeat($1) as pid
		left join pg_stat_activity using (pid) where wait_event is distinct from 'SyncRep'`
	ended, err := w.fetch(ctx, query, w.process)
	if err == nil && ended != "0" {
		w.config.Logger.Warn("terminated " + ended + " database sessions of a frozen consumer")
	}
	if !isUnreachable(err) {
		err = cmp.Or(w.inspectSessions(ctx), w.fallbacks.optional("inbox_heartbeat", err))
	}
	if err != nil && ctx.Err() == nil {
		w.config.Logger.Warn("cannot check for frozen consumers", "error", err)
	}
	return err
}

// inspectSessions tells each open transaction what its session is doing. It terminates the sessions of transactions
// that were given up, because the server may not have noticed that, and would keep their locks.
func (w *watchdog) inspectSessions(ctx context.Context) error {
	began := time.Now()
	answer, err := w.fetchAsLogin(ctx, ownSessions+"select coalesce(json_object_agg(key, working), '{}')::text from sessions", w.process)
	var sessions map[int64]bool
	if err = cmp.Or(err, json.Unmarshal([]byte(answer), &sessions)); err != nil {
		return err
	}
	w.mutex.Lock()
	for key, t := range w.open {
		working, found := sessions[key]
		t.observe(began, found, working)
		if _, interrupted := context.Cause(t.Context).(*unansweredError); !interrupted {
			delete(sessions, key)
		}
	}
	w.mutex.Unlock()
	if len(sessions) == 0 {
		return nil
	}
	// A transaction that has ended normally in the meantime no longer holds its lock.
	const terminate = `select count(pg_terminate_backend(pid))::text from sessions
		where not working and key::text in (select json_object_keys($2::text::json))`
	abandoned, _ := json.Marshal(sessions) // Numbers and booleans always have an encoding.
	_, err = w.fetchAsLogin(ctx, ownSessions+terminate, w.process, string(abandoned))
	return err
}

// fetchAsLogin suspends a SET ROLE, under which PostgreSQL hides the state of the login's sessions.
func (w *watchdog) fetchAsLogin(ctx context.Context, query string, arguments ...any) (value string, err error) {
	err = w.transact(ctx, func(t *watched) (err error) {
		setup := append(w.setup(t, true, shortIdleLimit), statement{text: "set local role none"})
		value, err = t.fetch(setup, statement{query, arguments})
		return err
	})
	return value, err
}
