package inbox

import (
	"cmp"
	"encoding/json"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"
)

type watchdogTable struct {
	Judge []struct {
		Name           string
		Phases         []phase
		Late, Answered bool
		Stopping       bool
		Seen           []seen
		Waiting        waiting
		Traffic        *bool
		Expect         ruling
	}
	Resign []struct {
		Name            string
		UnableS         int `json:"unable_s"`
		Holds, Expect   bool
		Partitions      bool
		JoinedAgoS      int `json:"joined_ago_s"`
		RedeliveredAgoS int `json:"redelivered_ago_s"`
	}
	Observe, Terminate []string
}

// sharedWatchdog reads the table that all libraries share.
func sharedWatchdog(t *testing.T) (table watchdogTable) {
	text, err := os.ReadFile("../../../tests/watchdog.json")
	if err = cmp.Or(err, json.Unmarshal(text, &table)); err != nil || len(table.Judge) == 0 || len(table.Resign) == 0 {
		t.Fatal("cannot read the cases:", err)
	}
	return table
}

func TestJudge(t *testing.T) {
	for _, c := range sharedWatchdog(t).Judge {
		if c.Stopping {
			continue // A shutdown cancels the transactions' contexts instead.
		}
		for _, p := range c.Phases {
			e := evidence{p, c.Late, c.Seen, cmp.Or(c.Waiting, waitingYes), c.Traffic == nil || *c.Traffic, c.Answered}
			if got := judge(e); got != c.Expect {
				t.Errorf("%s, in the phase %s: got %s, want %s", c.Name, p, got, c.Expect)
			}
		}
	}
}

func TestMustResign(t *testing.T) {
	for _, c := range sharedWatchdog(t).Resign {
		const never = 1_000_000
		seconds := func(count int) time.Duration { return time.Duration(cmp.Or(count, never)) * time.Second }
		p := peers{seconds(c.JoinedAgoS), seconds(c.RedeliveredAgoS), c.Partitions}
		if got := mustResign(seconds(c.UnableS), 35*time.Second, c.Holds, p); got != c.Expect {
			t.Errorf("%s: got %v", c.Name, got)
		}
	}
}

func TestTheStatementsAreTheSharedOnes(t *testing.T) {
	table, indentation := sharedWatchdog(t), regexp.MustCompile(`(?m)^\s+`)
	for ours, lines := range map[string][]string{observeSQL: table.Observe, terminateSQL: table.Terminate} {
		if shared := strings.Join(lines, "\n"); indentation.ReplaceAllString(ours, "") != indentation.ReplaceAllString(shared, "") {
			t.Errorf("the statement should be:\n%s", shared)
		}
	}
}
