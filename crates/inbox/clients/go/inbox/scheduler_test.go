package inbox

import (
	"slices"
	"testing"
)

func TestAnEndedSubscriptionKeepsOnlyUnfinishedJobs(t *testing.T) {
	kept := []*job{
		{key: "a", running: true},
		{key: "b", step: step{problem: ReasonDatabase}},
		{key: "c", step: step{action: actionStore}},
		{key: "d", noted: true},
	}
	dropped := []*job{
		{key: "a"},
		{key: "e", tried: true},
		{key: "e", step: step{action: actionStore, problem: ReasonFull}}, // It would overtake the previous one.
	}
	s := scheduler{jobs: slices.Concat(kept, dropped), full: []*job{dropped[2]}}
	if got := s.endSubscription(); !slices.Equal(got, dropped) || !slices.Equal(s.jobs, kept) || len(s.full) > 0 {
		t.Errorf("%d jobs were dropped, %d kept, and %d wait for room", len(got), len(s.jobs), len(s.full))
	}
}
