package inbox

import (
	"math/rand/v2"
	"time"
)

// The pause before the consumers are counted is random, so that loops with the same outage leave one after another.
const spread = 2 * time.Second

// handover collects what mustResign needs to know about the other consumers of a queue.
//
// RabbitMQ does not count the standbys of a quorum queue, so a count cannot show that a loop is the last.
type handover struct {
	deadline      time.Duration
	partitions    bool
	joinedAt      time.Time // When this loop or another last subscribed.
	redeliveredAt time.Time
	countAt       time.Time
	others        *int // The last count of the other consumers in this outage.
}

// isTimeToCount reports whether the caller should ask for the number of consumers, and pass it to mustResign.
func (h *handover) isTimeToCount(unable time.Duration, holds bool) bool {
	if !isOverdue(unable, h.deadline, holds) {
		h.countAt, h.others = time.Time{}, nil
		return false
	}
	if h.countAt.IsZero() {
		h.countAt = time.Now().Add(rand.N(spread))
	}
	return time.Now().After(h.countAt)
}

// mustResign takes the number of all consumers, which is nil if RabbitMQ does not tell.
func (h *handover) mustResign(unable time.Duration, holds bool, consumers *int) bool {
	h.countAt = time.Time{}
	var others *int
	if consumers != nil {
		if *consumers == 0 {
			return false // A quorum queue reports that if its leader is slow.
		}
		count := *consumers - 1
		if others = &count; h.others != nil && count > *h.others {
			h.joinedAt = time.Now()
		}
	}
	h.others = others
	p := peers{time.Since(h.joinedAt), time.Since(h.redeliveredAt), h.partitions}
	resigns := mustResign(unable, h.deadline, holds, p)
	if resigns {
		h.joinedAt = time.Now() // The loop may return at once, if the queue has no other consumer.
	}
	return resigns
}
