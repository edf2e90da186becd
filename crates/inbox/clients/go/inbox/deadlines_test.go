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
	process func(handler func(execute) error)
	given   []context.Context // To each call of a handler.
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

// newSubject allows one attempt at a message without an aggregate, so that process fails if an outage is counted as one.
func newSubject(t *testing.T, driver string) *subject {
	s := &subject{proxy: startProxy(t)}
	options, in := inbox.Options{Config: quiet, Health: &s.health}, inbox.New(t.Name())
	options.DatabaseURL, options.StatementTimeout, options.Attempts = s.url, 2*time.Second, 1
	s.pool = must(sql.Open("pgx", s.url))
	database := inbox.SQL(s.pool)
	if driver == "orm" {
		database = plainDatabase(s.pool)
	}
	own, supplied := must(in.NewProcessorWith(options)), must(inbox.NewProcessorIn(in, database, options))
	limited, cancel := context.WithTimeout(ctx, 100*time.Second)
	t.Cleanup(cancel)
	s.process = func(handler func(execute) error) {
		m := inbox.Delivery{ID: fmt.Sprint(len(s.given))}
		var err error
		if driver == "pgx" {
			_, err = own.Process(limited, m, func(given context.Context, _ inbox.Delivery, tx pgx.Tx) error {
				s.given = append(s.given, given)
				return handler(func(query string) error { return errorOf(tx.Exec(ctx, query)) })
			})
		} else {
			_, err = supplied.Process(limited, m, func(given context.Context, _ inbox.Delivery, tx *sql.Tx) error {
				s.given = append(s.given, given)
				if driver != "orm" {
					given = ctx // Only an ORM's handler has to pass its context on.
				}
				return handler(func(query string) error { return errorOf(tx.ExecContext(given, query)) })
			})
		}
		equal(t, err, nil)
	}
	return s
}

// TestDeadlines runs its cases at the same time, because they only wait.
func TestDeadlines(t *testing.T) {
	var running sync.WaitGroup
	defer running.Wait()
	start := func(name, drivers string, check func(*testing.T, *subject)) {
		for driver := range strings.FieldsSeq(drivers) {
			running.Go(func() {
				t.Run(name+"/"+driver, func(t *testing.T) { check(t, newSubject(t, driver)) })
			})
		}
	}
	for name, afterCut := range map[string]func(execute) error{
		"a cut in a statement":    func(run execute) error { return run("select 1") },
		"a cut before the commit": func(execute) error { return nil },
	} {
		start(name, "pgx sql orm", func(t *testing.T, s *subject) {
			s.process(func(execute) error { return nil })
			runs := 0
			s.process(func(run execute) error {
				if runs++; runs > 1 {
					return nil
				}
				s.cuts.Add(1)
				return afterCut(run)
			})
			equal(t, runs, 2)
			equal(t, s.given[0].Err(), nil) // A task of the earlier handler keeps running.
		})
	}
	start("a slow statement", "pgx orm", func(t *testing.T, s *subject) { checkUninterrupted(t, s, slowStatement) })
	start("a pool without room for heartbeats", "sql", func(t *testing.T, s *subject) {
		s.pool.SetMaxOpenConns(1)
		checkUninterrupted(t, s, slowStatement)
	})
	start("a slow handler", "pgx orm", func(t *testing.T, s *subject) {
		checkUninterrupted(t, s, func(execute) error {
			time.Sleep(10 * time.Second)
			return nil
		})
	})
	start("a slow commit", "pgx orm", func(t *testing.T, s *subject) {
		checkUninterrupted(t, s, func(run execute) error { return run(slowCommit(10)) })
	})
	start("a slow commit without room for heartbeats", "sql", func(t *testing.T, s *subject) {
		s.pool.SetMaxOpenConns(1)
		checkUninterrupted(t, s, func(run execute) error { return run(slowCommit(10)) })
	})
	start("short statements on the only connection", "orm", checkCrowded)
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
	start("a wait that cannot be ended", "orm", func(t *testing.T, s *subject) {
		s.process(func(run execute) error {
			if s.cuts.CompareAndSwap(0, 1) && run("select 1") != nil {
				for end := time.Now().Add(time.Minute); s.health.Status().Reason != inbox.ReasonDatabase; time.Sleep(50 * time.Millisecond) {
					if time.Now().After(end) {
						t.Error("the processor stays ready")
						break
					}
				}
			}
			return nil
		})
	})
}

// checkCrowded lets a poll for retries wait beyond its deadline while a handler's statements are answered.
func checkCrowded(t *testing.T, s *subject) {
	s.pool.SetMaxOpenConns(1)
	options := inbox.Options{Config: quiet, RetryFor: time.Hour, Health: &s.health}
	options.StatementTimeout = 2 * time.Second
	processor := must(inbox.NewProcessorIn(inbox.New(t.Name()), plainDatabase(s.pool), options))
	verdict, err := processor.Process(ctx, numbered("a", 1), func(given context.Context, _ inbox.Delivery, tx *sql.Tx) error {
		polled := make(chan error, 1)
		go func() { polled <- errorOf(processor.RunDue(ctx, nil)) }()
		for ; len(polled) == 0; time.Sleep(100 * time.Millisecond) {
			must(tx.ExecContext(given, "select 1"))
		}
		equal(t, <-polled, nil)
		equal(t, s.health.Status(), inbox.Status{Ready: true})
		return nil
	})
	equal(t, err, nil)
	equal(t, verdict, inbox.Process)
}

func checkContended(t *testing.T, s *subject) {
	in, holder := inbox.New(t.Name()), must(connect(t).Begin(ctx))
	must(in.Claim(ctx, holder, numbered("a", 1).Message))
	options := inbox.Options{Config: quiet, RetryFor: time.Hour, Health: &s.health}
	options.StatementTimeout = 2 * time.Second
	processor := must(in.NewProcessorWith(options))
	defer processor.Close()
	limited, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	equal(t, must(processor.Process(limited, numbered("a", 1), succeed)), inbox.Deferred)
	equal(t, s.health.Status(), inbox.Status{Ready: true})
}

func TestATerminatedSessionLeavesNoGoroutine(t *testing.T) {
	processor := must(inbox.New("terminated").NewProcessorWith(inbox.Options{Config: quiet}))
	defer processor.Close()
	running, stop := context.WithCancel(ctx)
	defer stop()
	const rounds = 20
	admin, before := connect(t), runtime.NumGoroutine()
	for i := range rounds {
		var pid uint32
		must(processor.ProcessOnce(running, numbered("a", i+1), func(_ context.Context, _ inbox.Delivery, tx pgx.Tx) error {
			pid = tx.Conn().PgConn().PID()
			return nil
		}))
		must(admin.Exec(ctx, "select pg_terminate_backend($1)", pid))
		for must(admin.Exec(ctx, "select from pg_stat_activity where pid = $1", pid)).RowsAffected() > 0 {
			time.Sleep(time.Millisecond)
		}
		equal(t, processor.Check(running) != nil, true)
	}
	for end := time.Now().Add(30 * time.Second); runtime.NumGoroutine() > before+rounds/2; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("there are %d goroutines instead of %d", runtime.NumGoroutine(), before)
		}
	}
}

func slowStatement(run execute) error {
	return run("set local statement_timeout = 0; select pg_sleep(10)")
}

// slowCommit returns statements that delay the commit, as a synchronous standby can.
func slowCommit(seconds int) string {
	return fmt.Sprintf("set local statement_timeout = 0; declare slow cursor with hold for select pg_sleep(%d)", seconds)
}

func TestAShutdownDoesNotCancelACommit(t *testing.T) {
	processor := must(inbox.NewProcessorIn(inbox.New("committing"), inbox.SQL(openSQL(t)), inbox.Options{Config: quiet}))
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
	s.process(func(run execute) error {
		runs++
		return handler(run)
	})
	equal(t, runs, 1)
}

func TestAReadOnlyConnectionIsDiscarded(t *testing.T) {
	pool := openSQL(t)
	must(pool.Exec("set default_transaction_read_only = on"))
	var statements []string
	processor := must(inbox.NewProcessorIn(inbox.New("standby"), recording(pool, &statements), inbox.Options{Config: quiet}))
	equal(t, processor.Check(ctx), nil)
	statements = nil
	equal(t, processor.Check(ctx), nil)
	equal(t, len(statements), 2) // BEGIN and the claim, without the slower setup for a read-only role.
}
