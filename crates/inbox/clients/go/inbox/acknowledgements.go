package inbox

import (
	"slices"
	"time"
)

// An acknowledgement waits at most this long for others.
const acknowledgementDelay = 200 * time.Millisecond

// acknowledgements groups the acknowledgements of one channel. It performs no I/O and reads no clock.
type acknowledgements struct {
	prefetch int // Of each subscription.

	highest    uint64   // The highest tag that was settled.
	unfinished []uint64 // The lower tags that were not, in ascending order.
	unsent     []uint64
	counts     map[string]int // Of the unsent tags, by subscription.
	due        time.Time      // When to send them.
}

// acknowledgement has the arguments of basic.ack.
type acknowledgement struct {
	tag      uint64
	multiple bool
}

func newAcknowledgements(prefetch int) *acknowledgements {
	return &acknowledgements{prefetch: prefetch, counts: map[string]int{}}
}

// settle records that a delivery may be acknowledged.
func (a *acknowledgements) settle(tag uint64, subscription string, now time.Time) {
	// A channel numbers its deliveries from 1, so this includes those that the loop has not seen yet.
	for a.highest < tag {
		a.highest++
		a.unfinished = append(a.unfinished, a.highest)
	}
	if i, found := slices.BinarySearch(a.unfinished, tag); found {
		a.unfinished = slices.Delete(a.unfinished, i, i+1)
	}
	if len(a.unsent) == 0 {
		a.due = now.Add(acknowledgementDelay)
	}
	a.unsent = append(a.unsent, tag)
	if a.counts[subscription]++; a.counts[subscription] >= a.prefetch/2 {
		a.due = now
	}
}

// wait returns how long the unsent acknowledgements may still wait.
func (a *acknowledgements) wait(now time.Time) time.Duration {
	if len(a.unsent) == 0 {
		return time.Hour
	}
	return a.due.Sub(now)
}

// take returns what to send for all settled deliveries.
func (a *acknowledgements) take() (frames []acknowledgement) {
	slices.Sort(a.unsent)
	run := len(a.unsent)
	if len(a.unfinished) > 0 {
		run, _ = slices.BinarySearch(a.unsent, a.unfinished[0])
	}
	if run > 0 {
		frames = append(frames, acknowledgement{a.unsent[run-1], run > 1})
	}
	for _, tag := range a.unsent[run:] {
		frames = append(frames, acknowledgement{tag, false})
	}
	a.unsent = a.unsent[:0]
	clear(a.counts)
	return frames
}
