package inbox

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"
)

var errClosed = errors.New("the processor is closed")

// ProcessorOf runs a handler in inbox transactions, one at a time, for messages that a framework receives. Like a
// loop, it defers a message that fails, and retries that in the background until Close. It is safe for concurrent use.
type ProcessorOf[T any] struct {
	runner  *runner[T]
	handler HandlerOf[T]
	mutex   sync.Mutex
	stop    func() // Nil after Close.
}

// NewProcessorWith validates the options, and starts a processor that has its own connections.
func (i Inbox) NewProcessorWith(handler HandlerOf[pgx.Tx], options Options) (*ProcessorOf[pgx.Tx], error) {
	connections, err := newPool(options.Config, 1)
	if err != nil {
		return nil, err
	}
	return newProcessor(i, connections, connections.close, handler, options)
}

// NewProcessorIn is like [Inbox.NewProcessorWith], but the application supplies the transactions.
func NewProcessorIn[T any](inbox Inbox, database Database[T], handler HandlerOf[T], options Options) (*ProcessorOf[T], error) {
	return newProcessor(inbox, database, func() {}, handler, options)
}

func newProcessor[T any](inbox Inbox, database transactor[T], release func(), handler HandlerOf[T], options Options) (*ProcessorOf[T], error) {
	r, err := newRunner(inbox, database, options.ofProcessor())
	if err != nil {
		return nil, err
	}
	r.reporter.problems.publish(Status{Ready: true})
	ctx, cancel := context.WithCancel(context.Background())
	retries := background(func() { r.retries.poll(ctx, handler) })
	stop := func() {
		cancel()
		r.awaitShutdown(retries)
		release()
	}
	return &ProcessorOf[T]{runner: r, handler: handler, stop: stop}, nil
}

// Process returns no error when the message may be acknowledged, because it was handled or deferred. It returns an
// error only if ctx has ended or the processor is closed.
//
// It waits during an outage, because a requeue would use up a delivery. It also waits during the attempts at a message
// without an aggregate, while the message's aggregate catches up, and while the deferred messages are at their limit.
func (p *ProcessorOf[T]) Process(ctx context.Context, m Delivery) (Verdict, error) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.stop == nil {
		return "", errClosed
	}
	r, j := p.runner, &job{message: m.withOriginalRoute()}
	for ; ctx.Err() == nil; sleep(ctx, time.Until(j.due)) {
		r.advance(ctx, []*job{j}, p.handler)
		if j.step.problem != ReasonDatabase {
			r.warnOfStranded(ctx)
		}
		if j.done() {
			return j.verdict(), nil
		}
	}
	r.abandon(ctx, j)
	return "", ctx.Err()
}

// Check returns an error unless the database accepts a claim. The trial claim is rolled back.
func (p *ProcessorOf[T]) Check(ctx context.Context) error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.stop == nil {
		return errClosed
	}
	err := p.runner.attempt.check(ctx, p.runner.timeout())
	if err == nil {
		p.runner.warnOfStranded(ctx)
	}
	return err
}

// Close waits for a running call, and stops the retries. It cancels the context of a retry that is running, and waits
// for that too. It closes the processor's own connections, and leaves a [Database] open.
func (p *ProcessorOf[T]) Close() {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.stop != nil {
		p.stop()
		p.stop = nil
	}
}
