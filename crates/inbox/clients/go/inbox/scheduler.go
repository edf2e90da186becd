package inbox

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	amqp "github.com/rabbitmq/amqp091-go"
)

// job is an unacknowledged message and its retry state.
type job struct {
	message  Delivery
	delivery amqp.Delivery
	taken    *taken // Set for the retry of a deferred message, which has no delivery.

	// These fields belong to the scheduler.
	key      string // Jobs with equal keys are handled in order.
	received time.Time
	running  bool
	wasFull  bool // The value of full after the last turn.

	// These belong to the worker while the job is running.
	tried       bool          // A transaction has reached the job before, so it does not join a batch.
	due         time.Time     // The earliest time of the next attempt.
	alone       bool          // No other handler may run beside it, because it may have crashed a process or keeps conflicting.
	noted       bool          // The inbox has a note that an attempt has started.
	lost        bool          // The last attempt lost its database connection.
	outages     int           // How many tries in a row have failed because of an outage.
	unreachable bool          // The last try could not use the database. The scheduler reads and clears this.
	conflicts   int           // How many tries have ended in a serialization failure or a deadlock.
	err         error         // Why the last try failed, whether or not that counted as an attempt.
	failure     string        // The text to store for the handler's error, if that is why the message was rejected.
	duration    time.Duration // Of the last attempt.
	hasBaseline bool          // postrider.inbox_set_baseline has been called.
	full        bool          // The message could not be stored because of the limit.
	earlySince  time.Time
	outcome     Verdict        // Set when the message may be acknowledged.
	rejection   *RejectedError // Set when the message must be parked or stored.
	parked      bool
}

// rejectionText returns the error text to keep with a rejected message.
func (j *job) rejectionText() string {
	return cmp.Or(j.failure, describe(j.rejection.Err))
}

// scheduler chooses the messages to handle next, keeping each aggregate in order. It performs no I/O.
type scheduler struct {
	config    Options
	jobs      []*job // In delivery order.
	running   int    // How many workers are busy.
	exclusive bool

	// During an outage of the database, all workers together make one try after each pause.
	outages     int
	pausedUntil time.Time
}

func (s *scheduler) add(j *job) {
	if aggregate, found := j.message.aggregate(); found {
		j.key = aggregate
	} else if s.config.Workers > 1 {
		j.key = fmt.Sprint(j.delivery.DeliveryTag)
	}
	j.received = time.Now()
	s.jobs = append(s.jobs, j)
}

// dropUntried is for the end of a subscription, after which RabbitMQ delivers everything again. Finishing the
// jobs that have begun keeps an outage from using up their deliveries.
func (s *scheduler) dropUntried() {
	s.jobs = slices.DeleteFunc(s.jobs, func(j *job) bool { return !j.running && !j.tried })
}

// take returns the jobs for one transaction, or else how long to wait before asking again.
func (s *scheduler) take() (batch []*job, wait time.Duration) {
	now, wait := time.Now(), time.Hour
	if s.exclusive || s.running >= s.config.Workers {
		return nil, wait
	}
	if s.outages > 0 && now.Before(s.pausedUntil) {
		return nil, s.pausedUntil.Sub(now)
	}
	// While the store is full, only the messages that are waiting for room are tried.
	full := slices.ContainsFunc(s.jobs, func(j *job) bool { return j.wasFull })
	blocked := map[string]bool{}
	for _, j := range s.jobs {
		switch {
		case blocked[j.key]:
		case j.running, full && j.rejection == nil:
			blocked[j.key] = true
		case j.due.After(now):
			blocked[j.key], wait = true, min(wait, j.due.Sub(now))
		case j.alone && s.running > 0:
			return nil, wait
		case j.tried || j.message.Redelivered:
			if len(batch) == 0 {
				batch = append(batch, j)
			}
			return s.start(batch), 0
		default:
			if batch = append(batch, j); len(batch) == s.config.BatchSize {
				return s.start(batch), 0
			}
		}
	}
	if len(batch) > 0 {
		left := s.config.BatchWait - now.Sub(batch[0].received)
		if left <= 0 || len(s.jobs) >= int(s.config.Prefetch) {
			return s.start(batch), 0
		}
		wait = min(wait, left)
	}
	return nil, wait
}

func (s *scheduler) pause() {
	s.outages++
	s.pausedUntil = time.Now().Add(backoff(s.outages, 5*time.Second))
}

func (s *scheduler) start(jobs []*job) []*job {
	if s.outages > 0 {
		s.pause()
	}
	s.running++
	for _, j := range jobs {
		j.running, s.exclusive = true, j.alone
	}
	return jobs
}

// giveBack ends a turn that take began. It removes and returns the jobs to acknowledge.
func (s *scheduler) giveBack(jobs []*job) []*job {
	s.running, s.exclusive = s.running-1, false
	for _, j := range jobs {
		// What is left of a batch does not wait for another to fill.
		j.running, j.received = false, time.Now().Add(-s.config.BatchWait)
		j.wasFull = j.full
	}
	if first := jobs[0]; first.unreachable {
		first.unreachable = false
		if s.outages == 0 {
			s.pause()
		}
		for _, j := range s.jobs {
			if !j.running {
				j.lost = false // The outage explains the lost connections.
			}
		}
	} else if first.rejection == nil || s.config.RetryFor > 0 { // Parking says nothing about the database.
		s.outages = 0
	}
	settled := func(j *job) bool { return !j.running && (j.outcome != "" || j.parked) }
	s.jobs = slices.DeleteFunc(s.jobs, settled)
	return slices.DeleteFunc(jobs, func(j *job) bool { return !settled(j) })
}
