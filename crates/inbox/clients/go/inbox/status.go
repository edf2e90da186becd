package inbox

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Status says whether a consumer is working. It may gain fields.
type Status struct {
	// Ready is whether the consumer is subscribed and able to handle messages. A standby is ready.
	Ready bool
	// Reason is one of the Reason constants. It is empty if Ready is true.
	Reason string
	// Detail is the server's message or another explanation. It contains no passwords.
	Detail string
}

// The reasons of a [Status] that is not ready.
const (
	ReasonStarting = "starting" // The consumer has not subscribed yet.
	ReasonBroker   = "broker"   // It cannot connect to RabbitMQ or consume from the queue.
	ReasonDatabase = "database" // It cannot use the database or the inbox.
	ReasonFull     = "full"     // Its deferred messages have reached their limit.
	ReasonStuck    = "stuck"    // Many calls of the handler have not returned after their time limit.
	ReasonStopped  = "stopped"  // It has ended.
)

// Health reports the status of the one consumer or processor that has it in its [Options]. The zero value is
// ready to use.
type Health struct {
	status atomic.Pointer[Status]
}

// Status performs no I/O, and can be called from any goroutine.
func (h *Health) Status() Status {
	if status := h.status.Load(); status != nil {
		return *status
	}
	return Status{Reason: ReasonStarting}
}

// If there are several problems, the reason that comes first here is reported.
var precedence = []string{ReasonStopped, ReasonDatabase, ReasonBroker, ReasonStarting, ReasonFull, ReasonStuck}

// problems tracks what keeps a consumer from working. Each problem has an owner, such as a job or the subscription,
// which keeps trying and clears the problem when it succeeds.
type problems struct {
	publish func(Status)
	mutex   sync.Mutex
	current []problem
	// Since when the database has been unusable without a break, or zero.
	unableSince time.Time
}

type problem struct {
	owner          any
	reason, detail string
}

// set records or replaces the owner's problem.
func (p *problems) set(owner any, reason, detail string) {
	p.setLasting(owner, reason, detail, 0)
}

// setLasting is like set, for a problem that has already lasted for some time.
func (p *problems) setLasting(owner any, reason, detail string, lasted time.Duration) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if since := time.Now().Add(-lasted); reason == ReasonDatabase && (p.unableSince.IsZero() || since.Before(p.unableSince)) {
		p.unableSince = since
	}
	if i := p.index(owner); i >= 0 {
		p.current[i] = problem{owner, reason, detail}
	} else {
		p.current = append(p.current, problem{owner, reason, detail})
	}
	p.changed()
}

func (p *problems) clear(owner any) {
	p.clearIf(func(other problem) bool { return other.owner == owner })
}

func (p *problems) clearIf(matches func(problem) bool) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	before := len(p.current)
	if p.current = slices.DeleteFunc(p.current, matches); len(p.current) < before {
		p.changed()
	}
}

func (p *problems) changed() {
	status := p.status()
	if status.Reason != ReasonDatabase {
		p.unableSince = time.Time{}
	}
	p.publish(status)
}

// unableFor returns for how long the database has been unusable, and why.
func (p *problems) unableFor() (time.Duration, string) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.unableSince.IsZero() {
		return 0, ""
	}
	return time.Since(p.unableSince), p.status().Detail
}

func (p *problems) index(owner any) int {
	return slices.IndexFunc(p.current, func(other problem) bool { return other.owner == owner })
}

func (p *problems) status() Status {
	if len(p.current) == 0 {
		return Status{Ready: true}
	}
	worst := slices.MinFunc(p.current, func(a, b problem) int {
		return slices.Index(precedence, a.reason) - slices.Index(precedence, b.reason)
	})
	return Status{Reason: worst.reason, Detail: worst.detail}
}
