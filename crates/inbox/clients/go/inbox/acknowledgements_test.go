package inbox

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
)

func TestExactlyTheSettledDeliveriesAreAcknowledged(t *testing.T) {
	for seed := range uint64(200) {
		random, acks := rand.New(rand.NewPCG(seed, 0)), newAcknowledgements(8)
		var delivered uint64
		var running []uint64
		outstanding := map[uint64]bool{} // The broker's view.
		for range 300 {
			for len(running) <= int(seed%8) {
				delivered++
				running, outstanding[delivered] = append(running, delivered), true
			}
			i := random.IntN(len(running))
			acks.settle(running[i], fmt.Sprint(random.IntN(3)), time.Time{})
			running = slices.Delete(running, i, i+1)
			if acks.wait(time.Time{}) > 0 && random.IntN(10) > 0 {
				continue
			}
			for _, a := range acks.take() {
				if !outstanding[a.tag] {
					t.Fatalf("seed %d: the broker does not know the tag %d", seed, a.tag)
				}
				maps.DeleteFunc(outstanding, func(tag uint64, _ bool) bool { return tag == a.tag || (a.multiple && tag < a.tag) })
			}
			if left := slices.Sorted(maps.Keys(outstanding)); !slices.Equal(left, running) {
				t.Fatalf("seed %d: %v are unacknowledged, but %v are running", seed, left, running)
			}
		}
	}
}

func TestAcknowledgementsWaitForHalfThePrefetchOrTheDelay(t *testing.T) {
	for prefetch, group := range map[int]uint64{1: 1, 3: 1, 4: 2, 32: 16} {
		acks, start := newAcknowledgements(prefetch), time.Unix(1, 0)
		for tag := uint64(1); tag < group; tag++ {
			acks.settle(tag, "a", start.Add(time.Duration(tag-1)))
			if wait := acks.wait(start); wait != acknowledgementDelay {
				t.Errorf("prefetch %d: tag %d waits for %s", prefetch, tag, wait)
			}
		}
		acks.settle(group, "a", start)
		if wait, sent := acks.wait(start), acks.take(); wait > 0 || !slices.Equal(sent, []acknowledgement{{group, group > 1}}) {
			t.Errorf("prefetch %d: sent %v after %s", prefetch, sent, wait)
		}
	}
}

func TestAcknowledgementsAreHeldOnlyWhileThereIsEnoughWork(t *testing.T) {
	for _, c := range []struct {
		batchSize, jobs   int
		redelivered, held bool
	}{{1, 0, false, false}, {1, 1, false, true}, {1, 5, true, false}, {4, 3, false, false}, {4, 7, false, false}, {4, 8, false, true}} {
		s := scheduler{config: Options{BatchSize: c.batchSize}.withDefaults()}
		for range c.jobs {
			s.add(&job{message: Delivery{Redelivered: c.redelivered}})
		}
		if taken, _ := s.take(); s.needsAcknowledgements(taken) == c.held {
			t.Errorf("%+v is wrong", c)
		}
	}
}
