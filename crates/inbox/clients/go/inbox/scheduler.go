package inbox

import (
	"fmt"
	"slices"
	"time"
)

// After this time, a running attempt is assumed to have got past the problem of the previous one.
const slowAttempt = time.Second

// scheduler chooses the messages to handle next, keeping each aggregate in order. It performs no I/O.
type scheduler struct {
	config    Options
	jobs      []*job // In delivery order.
	running   int    // How many workers are busy.
	exclusive bool
	ended     int    // How many subscriptions have ended.
	full      []*job // The jobs that wait for room among the deferred messages.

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

// endSubscription keeps only the unfinished jobs, and returns the others. Each holds up its own redelivery and what
// follows that.
//
// If another process gets the redelivery, the inbox keeps the aggregate in order. Waiting for a hung call here would
// fill the prefetch of the next subscription.
func (s *scheduler) endSubscription() (dropped []*job) {
	s.ended++
	for _, j := range s.jobs {
		if !j.returned {
			j.returned, j.key = true, fmt.Sprintf("\x00%d %s", s.ended, j.key)
		}
	}
	return s.dropReturned()
}

// holds reports whether the current subscription has unacknowledged jobs.
func (s *scheduler) holds() bool {
	return s.count(func(j *job) bool { return !j.returned }) > 0
}

// canSubscribe reports whether a worker could handle new messages. A slow call is no obstacle, but a problem is.
func (s *scheduler) canSubscribe() bool {
	isStuck := func(j *job) bool {
		return j.hasProblem && (j.attemptAt.IsZero() || time.Since(j.attemptAt) < slowAttempt)
	}
	return !s.exclusive && s.running < s.config.Workers && s.count(isStuck) == 0
}

// dropReturned removes and returns the jobs of an ended subscription, which RabbitMQ delivers again.
//
// A job stays while it is running or has something to record. It also stays during a problem, so that the loop
// subscribes again only when it can work, and an outage uses up one delivery.
func (s *scheduler) dropReturned() (dropped []*job) {
	keys := map[string]bool{}
	s.jobs = slices.DeleteFunc(s.jobs, func(j *job) bool {
		if j.running || !j.returned || (!keys[j.key] && (j.step.problem != "" || j.step.action != actionWait || j.noted)) {
			return false
		}
		keys[j.key], dropped = true, append(dropped, j)
		return true
	})
	s.full = slices.DeleteFunc(s.full, func(j *job) bool { return slices.Contains(dropped, j) })
	return dropped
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
	full := len(s.full) > 0
	blocked := map[string]bool{}
	var returned []string
	for _, j := range s.jobs {
		if j.returned {
			returned = append(returned, j.message.ID)
		} else if slices.Contains(returned, j.message.ID) {
			blocked[j.key] = true
		}
		switch {
		case blocked[j.key]:
		case j.running, full && j.step.action != actionStore:
			blocked[j.key] = true
		case j.due.After(now):
			blocked[j.key], wait = true, min(wait, j.due.Sub(now))
		case j.alone() && s.running > 0:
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
		if left <= 0 || s.prefetchIsUsedUp(batch[0].delivery.ConsumerTag) {
			return s.start(batch), 0
		}
		wait = min(wait, left)
	}
	return nil, wait
}

func (s *scheduler) prefetchIsUsedUp(subscription string) bool {
	return s.count(func(j *job) bool { return j.delivery.ConsumerTag == subscription }) >= s.config.subscriptionPrefetch()
}

// needsAcknowledgements reports whether acknowledgements must not be held back, given the result of take.
func (s *scheduler) needsAcknowledgements(taken []*job) bool {
	switch size := s.config.BatchSize; {
	case taken == nil:
		return s.running < s.config.Workers
	case taken[0].message.Redelivered:
		return true // It may crash the process again, which would use up the deliveries of finished messages.
	default: // They take up the prefetch that the next batch needs.
		return size > 1 && (len(taken) < size || s.count(func(j *job) bool { return !j.running }) < size)
	}
}

func (s *scheduler) count(matches func(*job) bool) (count int) {
	for _, j := range s.jobs {
		if matches(j) {
			count++
		}
	}
	return count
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
		j.running, s.exclusive = true, j.alone()
		if j.hasProblem && j.step.action == actionWait {
			j.attemptAt = time.Now()
		}
	}
	return jobs
}

// giveBack ends a turn that take began. It removes and returns the jobs to acknowledge.
func (s *scheduler) giveBack(jobs []*job) []*job {
	s.running, s.exclusive = s.running-1, false
	for _, j := range jobs {
		// What is left of a batch does not wait for another to fill.
		j.running, j.received = false, time.Now().Add(-s.config.BatchWait)
		j.hasProblem, j.attemptAt = j.step.problem != "", time.Time{}
	}
	first := jobs[0]
	s.full = slices.DeleteFunc(s.full, func(j *job) bool { return j == first })
	if first.step.problem == ReasonFull {
		s.full = append(s.full, first)
	}
	if first.step.problem != ReasonDatabase {
		s.outages = 0
	} else if s.outages == 0 {
		s.pause()
	}
	settled := func(j *job) bool { return !j.running && j.done() }
	s.jobs = slices.DeleteFunc(s.jobs, settled)
	return slices.DeleteFunc(jobs, func(j *job) bool { return !settled(j) })
}
