package inbox

import (
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// job is a delivered or deferred message on its way through a consumer.
type job struct {
	message  Delivery
	delivery amqp.Delivery
	taken    *taken // Set for the retry of a deferred message, which has no delivery.

	// These fields belong to the scheduler. All others belong to the worker while the job is running.
	key      string // Jobs with equal keys are handled in order.
	received time.Time
	running  bool
	returned bool // Its subscription has ended, so RabbitMQ delivers the message again.
	// The last step has a problem, and the time at which an attempt after that step has started, or zero.
	hasProblem bool
	attemptAt  time.Time

	// The runner keeps the last result, and the policy's decision about it.
	result   result
	history  history
	step     step
	due      time.Time     // The earliest time of the step.
	duration time.Duration // Of the last attempt.
	tried    bool          // A transaction has reached the job before, so it does not join a batch.

	// The store remembers what it has written, which saves round trips.
	noted       bool // The inbox has a note that an attempt has started.
	hasBaseline bool
}

func (j *job) done() bool {
	return j.step.action == actionAcknowledge
}

// alone reports whether the next step is an attempt beside which no other handler may run.
func (j *job) alone() bool {
	return j.history.alone && j.step.action == actionWait
}

// verdict is what a processor returns for a job that is done.
func (j *job) verdict() Verdict {
	switch j.result.kind {
	case kindRetrying, kindBlocked, kindStopped:
		return Deferred
	}
	return Verdict(j.step.outcome)
}
