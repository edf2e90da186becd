package inbox

import (
	"context"
	"fmt"
	"math"
	"sync"
	"time"
)

// postrider.inbox_heartbeat allows 20 seconds.
const heartbeatInterval = 3 * time.Second

// calls runs the library's short transactions, and the heartbeats that show other processes that this one is alive.
type calls struct {
	inbox     Inbox
	config    Options
	transact  func(ctx context.Context, work func(session) error) error
	process   int32
	fallbacks fallbacks
	heartbeat sync.Mutex
}

// watch sends heartbeats during a slow attempt. They show that this process is alive, and end the sessions of a
// frozen one that blocks it.
func (c *calls) watch(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(time.Second, func() {
		for ; ctx.Err() == nil; sleep(ctx, heartbeatInterval) {
			if c.heartbeat.TryLock() {
				c.beat(ctx)
				c.heartbeat.Unlock()
			}
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

func (c *calls) beat(ctx context.Context) {
	const query = "select count(pg_terminate_backend(pid))::text from postrider.inbox_heartbeat($1) as pid"
	if ended, err := c.fetch(ctx, query, c.process); err == nil && ended != "0" {
		c.config.Logger.Warn("terminated " + ended + " database sessions of a frozen consumer")
	} else if ctx.Err() == nil && c.fallbacks.optional("inbox_heartbeat", err) != nil {
		c.config.Logger.Warn("cannot check for frozen consumers", "error", err)
	}
}

// fetch runs a query in a transaction of its own.
func (c *calls) fetch(ctx context.Context, query string, arguments ...any) (value string, err error) {
	err = c.transact(ctx, func(s session) (err error) {
		value, err = s.fetch(ctx, c.setup(true), statement{query, arguments})
		return err
	})
	return value, err
}

// setup overrides the role's defaults, locally so that a pooler can be used, and names the process.
func (c *calls) setup(readCommitted bool) []string {
	mode := "set transaction read write"
	if readCommitted {
		mode = "set transaction isolation level read committed read write"
	}
	return []string{mode, fmt.Sprintf(`select set_config('statement_timeout', '%d', true),
		set_config('lock_timeout', '0', true), set_config('idle_in_transaction_session_timeout', '0', true),
		pg_advisory_xact_lock_shared(1886352244, %d)::text`, c.timeout(), c.process)}
}

// timeout returns the time limit of a statement in milliseconds.
func (c *calls) timeout() int64 {
	return min(c.config.StatementTimeout.Milliseconds(), math.MaxInt32)
}
