package inbox

import (
	"math/rand/v2"
	"time"
)

// The pause before the consumers are counted is random, so that loops with the same outage leave one after another.
const spread = 2 * time.Second

// handover collects what mustResign needs to know about the other consumers of a queue.
//
// RabbitMQ does not count the standbys of a quorum queue, so a count shows that a loop is the last only
// after link.countsAll has succeeded.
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

// mustResign takes the number of all consumers, which is nil if RabbitMQ does not tell, and whether that includes standbys.
func (h *handover) mustResign(unable time.Duration, holds bool, consumers *int, countsAll bool) bool {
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
	p := peers{time.Since(h.joinedAt), time.Since(h.redeliveredAt), h.partitions, countsAll && others != nil && *others == 0}
	resigns := mustResign(unable, h.deadline, holds, p)
	if resigns {
		h.joinedAt = time.Now() // The loop may return at once, if the queue has no other consumer.
	}
	return resigns
}

// The time by which a loop with messages stays longer than one without. It covers the time that an idle loop needs to
// notice an outage and to ask for the other consumers.
const headStart = 10 * time.Second

// peers is what a loop knows about the other consumers of its queue.
type peers struct {
	joinedAgo      time.Duration // The time since a consumer last subscribed, or since this loop last gave up its subscription.
	redeliveredAgo time.Duration // The time since the loop received a redelivered message.
	partitions     bool          // The queue has partitions, which have no delivery limit.
	alone          bool          // The queue is known to have no other consumer, so leaving would only delete it if it is auto-delete.
}

// isOverdue reports whether a loop has been unable to work for so long that it asks for its peers.
//
// If an outage affects all processes, those that hold no messages leave first. RabbitMQ would otherwise pass the
// messages on to them, which uses up a delivery.
func isOverdue(unable, deadline time.Duration, holds bool) bool {
	if holds {
		deadline += headStart
	}
	return unable >= deadline
}

// mustResign reports whether a loop that has been unable to work for so long gives up its subscription.
func mustResign(unable, deadline time.Duration, holds bool, p peers) bool {
	// A message that arrives this late was probably given up in the same outage, by this loop or another.
	// That does not apply to a standby that was about to leave.
	late := deadline + headStart/2
	wasPassedOn := unable-p.redeliveredAgo >= late && p.redeliveredAgo <= p.joinedAgo
	mustStay := wasPassedOn && !p.partitions
	if !holds {
		// An idle loop that has subscribed during the outage is there because nobody else was.
		mustStay = p.joinedAgo < unable
	}
	return isOverdue(min(unable, p.joinedAgo), deadline, holds) && !mustStay && !p.alone
}
