package inbox

import (
	"context"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
)

// Handler writes through the given transaction, and neither commits nor rolls back.
type Handler func(ctx context.Context, m Message, tx pgx.Tx) error

// HandlerOf is a [Handler] that receives all properties of a message, and a transaction of any type.
type HandlerOf[T any] func(ctx context.Context, m Delivery, tx T) error

func (h Handler) ofDeliveries() HandlerOf[pgx.Tx] {
	return func(ctx context.Context, m Delivery, tx pgx.Tx) error { return h(ctx, m.Message, tx) }
}

// RejectedError reports a message that was not handled. Dead-letter it instead of acknowledging it.
type RejectedError struct {
	// Reason is "exhausted", "poison", "mismatch" or "early".
	Reason        string
	Attempts      int
	FirstFailedAt time.Time
	Err           error
}

func (e *RejectedError) Error() string { return e.Reason + ": " + describe(e.Err) }
func (e *RejectedError) Unwrap() error { return e.Err }

// Processor runs handlers in inbox transactions, one at a time, on its own connection. It is safe for
// concurrent use. It never defers a message, so it keeps trying one that a later message could overtake.
type Processor struct {
	inner *ProcessorOf[pgx.Tx]
}

// NewProcessor validates the configuration. The processor connects on first use.
func (i Inbox) NewProcessor(config Config) (*Processor, error) {
	inner, err := i.NewProcessorWith(Options{Config: config})
	if err != nil {
		return nil, err
	}
	return &Processor{inner}, nil
}

// Process returns no error when the message may be acknowledged. Otherwise the error is a [*RejectedError]
// or that of ctx. It waits for as long as the database is unusable, because a requeue would use up a delivery.
func (p *Processor) Process(ctx context.Context, m Message, handler Handler) (Verdict, error) {
	return p.inner.Process(ctx, Delivery{Message: m}, handler.ofDeliveries())
}

// Check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (p *Processor) Check(ctx context.Context) error {
	return p.inner.Check(ctx)
}

// Close waits for a running call and closes the connection.
func (p *Processor) Close() {
	p.inner.Close()
}

// ProcessorOf is a [Processor] that takes a [Delivery], and so can count crashes and defer messages.
type ProcessorOf[T any] struct {
	runner   *runner[T]
	release  func()
	mutex    sync.Mutex
	retrying sync.Mutex
}

// NewProcessorWith is like [Inbox.NewProcessor], with more options.
func (i Inbox) NewProcessorWith(options Options) (*ProcessorOf[pgx.Tx], error) {
	connections, err := newPool(options.Config, 1)
	if err != nil {
		return nil, err
	}
	return newProcessor(i, connections, connections.close, options)
}

// NewProcessorIn is like [Inbox.NewProcessorWith], but the application supplies the transactions.
func NewProcessorIn[T any](inbox Inbox, database Database[T], options Options) (*ProcessorOf[T], error) {
	return newProcessor(inbox, database, func() {}, options)
}

func newProcessor[T any](inbox Inbox, database transactor[T], release func(), options Options) (*ProcessorOf[T], error) {
	options.Workers, options.Partitions = 1, 0
	r, err := newRunner(inbox, database, options)
	if err != nil {
		return nil, err
	}
	r.reporter.problems.publish(Status{Ready: true})
	return &ProcessorOf[T]{runner: r, release: release}, nil
}

// Process is like [Processor.Process]. Once RunDue has been called, or with RetryFor, it returns Deferred for a
// message that fails, and never rejects one. It then waits only during an outage, during the attempts at a message
// without an aggregate, while the message's aggregate catches up, or while the deferred messages are at their limit.
func (p *ProcessorOf[T]) Process(ctx context.Context, m Delivery, handler HandlerOf[T]) (Verdict, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	r, j := p.runner, &job{message: m.withOriginalRoute()}
	r.reporter.problems.clear(p) // A closed processor connects again.
	for ; ctx.Err() == nil; sleep(ctx, time.Until(j.due)) {
		r.advance(ctx, []*job{j}, handler)
		if j.step.problem != ReasonDatabase {
			r.warnOfStranded(ctx)
		}
		if j.done() {
			return j.verdict()
		}
	}
	r.abandon(ctx, j)
	return "", ctx.Err()
}

// RunDue runs the retries that are due, one after another, and returns their number. Call it
// about once a second. A retry and a call of Process wait for each other.
// RunDue returns 0 at once while another call of it is running.
// The error is that of ctx or of the database, never that of the handler.
func (p *ProcessorOf[T]) RunDue(ctx context.Context, handler HandlerOf[T]) (int, error) {
	p.runner.deferrals.attended.Store(true)
	if !p.retrying.TryLock() {
		return 0, nil
	}
	defer p.retrying.Unlock()
	for count := 0; ; count++ {
		t, err := p.runner.retries.take(ctx)
		if t == nil {
			if err == nil {
				p.runner.warnOfStranded(ctx)
			}
			return count, err
		}
		p.runner.retries.retry(ctx, t, handler)
	}
}

// Check is like [Processor.Check].
func (p *ProcessorOf[T]) Check(ctx context.Context) error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	err := p.runner.attempt.check(ctx, p.runner.timeout())
	if err == nil {
		p.runner.warnOfStranded(ctx)
	}
	return err
}

// Close is like [Processor.Close]. It leaves a [Database] open.
func (p *ProcessorOf[T]) Close() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.retrying.Lock()
	defer p.retrying.Unlock()
	p.runner.watchdog.close()
	p.release()
	p.runner.reporter.problems.set(p, ReasonStopped, "")
}
