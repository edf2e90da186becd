package inbox

import (
	"errors"
	"testing"
	"time"
)

type blockedSession struct{ session }

func (blockedSession) blocked() (blocked, known bool) { return true, true }

// After a cut, the first heartbeat usually gets a dead connection too.
func TestOnlyRepeatedFailuresOfHeartbeatsEndTheSubscription(t *testing.T) {
	for failures, want := range map[int]bool{1: false, 2: true} {
		r, err := newRunner[any](New("c"), nil, Options{})
		if err != nil {
			t.Fatal(err)
		}
		w, now := r.watchdog, time.Now()
		w.open[1] = &watched{phase: phaseHandler, session: blockedSession{}}
		w.heartbeats = heartbeats{next: now.Add(time.Hour), failures: failures, err: errors.New("no answer")}
		w.examineAll(now)
		if status := r.config.Health.Status(); isClosed(w.whenStuck()) != want || status.Reason != ReasonDatabase {
			t.Errorf("after %d failures, stuck should be %v, and the status is %+v", failures, want, status)
		}
	}
}
