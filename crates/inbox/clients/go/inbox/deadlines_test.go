package inbox_test

import (
	"context"
	"database/sql"
	"fmt"
	"io"
	"net"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"postrider/inbox"
)

// proxy leads to the database, and can lose its existing connections without telling either side.
type proxy struct {
	url  string
	cuts atomic.Int32
}

func startProxy(t *testing.T) *proxy {
	target, listener := must(pgx.ParseConfig(url)), must(net.Listen("tcp", "127.0.0.1:0"))
	p := &proxy{url: fmt.Sprintf("host=127.0.0.1 port=%d user='%s' password='%s' dbname='%s'",
		listener.Addr().(*net.TCPAddr).Port, target.User, target.Password, target.Database)}
	closeAtEnd := func(c io.Closer) { context.AfterFunc(t.Context(), func() { _ = c.Close() }) }
	closeAtEnd(listener)
	forward := func(from, to net.Conn, cuts int32) {
		closeAtEnd(from)
		for buffer := make([]byte, 8192); ; {
			size, err := from.Read(buffer)
			if p.cuts.Load() != cuts {
				return
			} else if err != nil {
				_ = to.Close()
				return
			}
			_, _ = to.Write(buffer[:size])
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			server, cuts := must(net.Dial("tcp", net.JoinHostPort(target.Host, fmt.Sprint(target.Port)))), p.cuts.Load()
			go forward(client, server, cuts)
			go forward(server, client, cuts)
		}
	}()
	return p
}

// execute runs a statement in a handler's transaction.
type execute func(query string) error

// subject is a processor behind a proxy.
type subject struct {
	*proxy
	pool    *sql.DB
	health  inbox.Health
	process func(handler func(execute) error) inbox.Verdict
	given   atomic.Pointer[context.Context] // To the last call of a handler. Its statements ignore that context.
}

// plainDatabase hides the connection from the library, as an ORM does.
func plainDatabase(pool *sql.DB) inbox.Database[*sql.Tx] {
	return func(ctx context.Context, work func(*sql.Tx, inbox.SQLTx) error) error {
		tx, err := pool.BeginTx(ctx, nil)
		if err != nil {
			return err
		}
		defer func() { _ = tx.Rollback() }()
		if err := work(tx, &struct{ *sql.Tx }{tx}); err != nil {
			return err
		}
		return tx.Commit()
	}
}

// newSubject allows one attempt, so that a message is deferred if an outage is counted as a failure.
func newSubject(t *testing.T, driver string, limit time.Duration) *subject {
	s := &subject{proxy: startProxy(t)}
	options := storing
	options.DatabaseURL, options.StatementTimeout, options.Attempts = s.url, 2*time.Second, 1
	options.Health, options.HandlerTimeout = &s.health, limit
	limited, cancel := context.WithTimeout(ctx, 100*time.Second)
	t.Cleanup(cancel)
	count := 0
	next := func() inbox.Delivery {
		count++
		return inbox.Delivery{ID: fmt.Sprint(count)}
	}
	if driver == "pgx" {
		processor := processorWith(t, options)
		s.process = func(handler func(execute) error) inbox.Verdict {
			return must(processor.Process(limited, next(), func(given context.Context, _ inbox.Delivery, tx pgx.Tx) error {
				s.given.Store(&given)
				return handler(func(query string) error { return errorOf(tx.Exec(ctx, query)) })
			}))
		}
		return s
	}
	s.pool = must(sql.Open("pgx", s.url))
	database := inbox.SQL(s.pool)
	if driver == "orm" {
		database = plainDatabase(s.pool)
	}
	processor := processorIn(t, database, options)
	s.process = func(handler func(execute) error) inbox.Verdict {
		return must(processor.Process(limited, next(), func(given context.Context, _ inbox.Delivery, tx *sql.Tx) error {
			s.given.Store(&given)
			return handler(func(query string) error { return errorOf(tx.ExecContext(ctx, query)) })
		}))
	}
	return s
}

// TestDeadlines runs its cases at the same time, because they only wait.
func TestDeadlines(t *testing.T) {
	var running sync.WaitGroup
	defer running.Wait()
	startWithLimit := func(name, drivers string, limit time.Duration, check func(*testing.T, *subject)) {
		for driver := range strings.FieldsSeq(drivers) {
			running.Go(func() {
				t.Run(name+"/"+driver, func(t *testing.T) { check(t, newSubject(t, driver, limit)) })
			})
		}
	}
	start := func(name, drivers string, check func(*testing.T, *subject)) { startWithLimit(name, drivers, 0, check) }
	startWithLimit("a hung call", "pgx sql orm", 2*time.Second, checkHungCall)
	startWithLimit("many stuck calls", "pgx orm", 500*time.Millisecond, checkStuckCalls)
	startWithLimit("a cut in a statement", "pgx sql orm", 2*time.Second, func(t *testing.T, s *subject) {
		s.process(func(run execute) error {
			if s.cuts.CompareAndSwap(0, 1) {
				return run("select 1")
			}
			return nil
		})
		// An idle connection that the cut has hit too shows an outage, which excuses the attempt.
		equal(t, strings.Contains(storedErrors(t), "HandlerTimeout"), completed(t) == "")
	})
	startWithLimit("a cut before the commit", "pgx sql orm", 2*time.Second, func(t *testing.T, s *subject) {
		s.process(func(execute) error { return nil })
		earlier, runs := *s.given.Load(), 0
		verdict := s.process(func(execute) error {
			if runs++; runs == 1 {
				s.cuts.Add(1)
			}
			return nil
		})
		equal(t, verdict, inbox.Process)
		equal(t, runs, 2)
		equal(t, earlier.Err(), nil) // A task of the earlier handler keeps running.
	})
	start("a slow statement", "pgx orm", func(t *testing.T, s *subject) { checkUninterrupted(t, s, slowStatement) })
	start("a slow handler", "pgx orm", func(t *testing.T, s *subject) {
		checkUninterrupted(t, s, func(execute) error {
			time.Sleep(10 * time.Second)
			return nil
		})
	})
	start("a slow commit", "pgx orm", func(t *testing.T, s *subject) {
		checkUninterrupted(t, s, func(run execute) error { return run(slowCommit(10)) })
	})
	start("a slow commit without room for the question", "sql", func(t *testing.T, s *subject) {
		s.pool.SetMaxOpenConns(1)
		checkUninterrupted(t, s, func(run execute) error { return run(slowCommit(10)) })
	})
	start("a message that another process holds", "pgx", checkContended)
	start("dead idle connections", "orm", func(t *testing.T, s *subject) {
		var idle [15]*sql.Conn // One deadline for each would exceed the time limit.
		s.pool.SetMaxIdleConns(len(idle))
		for i := range idle {
			idle[i] = must(s.pool.Conn(ctx))
		}
		for _, conn := range idle {
			equal(t, conn.Close(), nil)
		}
		s.cuts.Add(1)
		checkUninterrupted(t, s, func(execute) error { return nil })
	})
}

func checkHungCall(t *testing.T, s *subject) {
	release, late := make(chan struct{}), make(chan error)
	verdict := s.process(func(run execute) error {
		<-release
		late <- run("select 1")
		return nil
	})
	equal(t, verdict, inbox.Deferred)
	equal(t, (*s.given.Load()).Err(), context.DeadlineExceeded)
	equal(t, storedErrors(t), "the handler has not returned within 2 s: raise HandlerTimeout if it needs longer")
	equal(t, s.process(func(execute) error { return nil }), inbox.Process)
	close(release)
	equal(t, <-late != nil, true)
	equal(t, completed(t), "2")
}

func checkStuckCalls(t *testing.T, s *subject) {
	release := make(chan struct{})
	for range 9 {
		equal(t, s.health.Status().Reason, "")
		s.process(func(execute) error {
			<-release
			return nil
		})
	}
	eventually(t, "the status", func() bool { return s.health.Status().Reason == inbox.ReasonStuck })
	close(release)
	eventually(t, "readiness", func() bool { return s.health.Status().Ready })
}

func checkContended(t *testing.T, s *subject) {
	in, holder := inbox.New(t.Name()), must(connect(t).Begin(ctx))
	m := inbox.Delivery{ID: "1"}
	must(in.Claim(ctx, holder, m.Message))
	equal(t, s.process(func(execute) error { return nil }), inbox.Deferred)
	equal(t, s.health.Status(), inbox.Status{Ready: true})
}

func TestATerminatedSessionLeavesNoGoroutine(t *testing.T) {
	processor := ownProcessor(t)
	running, stop := context.WithCancel(ctx)
	defer stop()
	const rounds = 20
	admin, before := connect(t), runtime.NumGoroutine()
	for i := range rounds {
		var pid uint32
		must(processor.Process(running, numbered("a", i+1), func(_ context.Context, _ inbox.Delivery, tx pgx.Tx) error {
			pid = tx.Conn().PgConn().PID()
			return nil
		}))
		must(admin.Exec(ctx, "select pg_terminate_backend($1)", pid))
		for must(admin.Exec(ctx, "select from pg_stat_activity where pid = $1", pid)).RowsAffected() > 0 {
			time.Sleep(time.Millisecond)
		}
	}
	eventually(t, "the goroutines to end", func() bool { return runtime.NumGoroutine() <= before+rounds/2 })
}

func slowStatement(run execute) error {
	return run("set local statement_timeout = 0; select pg_sleep(10)")
}

// slowCommit returns statements that delay the commit, as a synchronous standby can.
func slowCommit(seconds int) string {
	return fmt.Sprintf("set local statement_timeout = 0; declare slow cursor with hold for select pg_sleep(%d)", seconds)
}

func TestAShutdownDoesNotCancelACommit(t *testing.T) {
	processor := processorIn(t, inbox.SQL(openSQL(t)), storing)
	running, stop := context.WithCancel(ctx)
	observer, result := connect(t), make(chan error, 1)
	go func() {
		result <- errorOf(processor.Process(running, numbered("a", 1), func(ctx context.Context, _ inbox.Delivery, tx *sql.Tx) error {
			return errorOf(tx.ExecContext(ctx, slowCommit(1)))
		}))
	}()
	const committing = "select from pg_stat_activity where datname = current_database() and wait_event = 'PgSleep' and query = 'commit'"
	for len(result) == 0 && must(observer.Exec(ctx, committing)).RowsAffected() == 0 {
		time.Sleep(10 * time.Millisecond)
	}
	stop()
	equal(t, <-result, nil)
}

func checkUninterrupted(t *testing.T, s *subject, handler func(execute) error) {
	runs := 0
	verdict := s.process(func(run execute) error {
		runs++
		return handler(run)
	})
	equal(t, verdict, inbox.Process)
	equal(t, runs, 1)
}
