package inbox

import (
	"context"
	"encoding/json"
	"log/slog"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
)

type decision struct {
	Name, Sqlstate string
	Modes          []string
	History        []kind
	Result         kind
	Times          int
	InPlace        bool `json:"in_place"`
	Retry          int64
	Rust           bool
	Expect         observation
}

type observation struct {
	Step, Reason, Status, Outcome, Log string
	PauseMs                            int64 `json:"pause_ms"`
	Alone                              bool
	Metrics                            []string
}

// TestDecisions runs the table that all libraries share. It needs no server.
func TestDecisions(t *testing.T) {
	var cases []decision
	table, err := os.ReadFile("../../../tests/decisions.json")
	if err == nil {
		err = json.Unmarshal(table, &cases)
	}
	if err != nil {
		t.Fatal(err)
	}
	// The first provider also receives the instruments of earlier tests.
	otel.SetMeterProvider(noop.NewMeterProvider())
	defer otel.SetMeterProvider(noop.NewMeterProvider())
	for _, c := range slices.DeleteFunc(cases, func(c decision) bool { return c.Rust }) {
		for _, mode := range c.Modes {
			t.Run(c.Name+"/"+mode, func(t *testing.T) {
				if got := observe(t, c, mode); !reflect.DeepEqual(got, c.Expect) {
					t.Errorf("got %+v, want %+v", got, c.Expect)
				}
			})
		}
	}
}

func observe(t *testing.T, c decision, mode string) (seen observation) {
	var connected int64
	otel.SetMeterProvider(testProvider{meter: testMeter{seen: &seen, connected: &connected}})
	options := Options{Attempts: 12, Logger: slog.New(testLog{slog.DiscardHandler, &seen})}
	options.OnOutcome = func(_ Delivery, outcome string, _ time.Duration) {
		seen.Outcome += outcome
		panic("a panic of the callback must change nothing")
	}
	r, err := newRunner[any](New("c"), nil, options)
	if err != nil {
		t.Fatal(err)
	}
	r.reporter.reportConnected()
	r.reporter.problems.publish(Status{Ready: true})
	j := &job{history: history{isRetry: mode == "retry"}}
	if !c.InPlace {
		j.message.Headers = map[string]any{"aggregate_type": "order", "aggregate_id": "42"}
	}
	if j.history.isRetry {
		j.history.losses = max(c.Retry, 1)
	}
	decide := func(k kind) {
		r.decide(j, result{kind: k, err: &pgconn.PgError{Code: c.Sqlstate}})
	}
	for _, k := range slices.Repeat(c.History, max(c.Times, 1)) {
		decide(k)
	}

	seen = observation{}
	decide(c.Result)
	status := r.config.Health.Status()
	if (status.Reason == ReasonDatabase) != (connected == 0) {
		t.Errorf("the gauge is %d with the status %+v", connected, status)
	}
	names := map[action]string{actionWait: "wait", actionStore: "store", actionAcknowledge: "acknowledge"}
	seen.Step, seen.Reason, seen.PauseMs = names[j.step.action], j.step.reason, j.step.pause.Milliseconds()
	seen.Alone, seen.Status = j.alone(), status.Reason
	slices.Sort(seen.Metrics)
	return seen
}

type testLog struct {
	slog.Handler
	seen *observation
}

func (testLog) Enabled(context.Context, slog.Level) bool { return true }

func (l testLog) Handle(_ context.Context, record slog.Record) error {
	if !strings.Contains(record.Message, "OnOutcome") {
		l.seen.Log += strings.Replace(strings.ToLower(record.Level.String()), "warn", "warning", 1)
	}
	return nil
}

type testProvider struct {
	noop.MeterProvider
	meter testMeter
}

func (p testProvider) Meter(string, ...metric.MeterOption) metric.Meter { return p.meter }

type testMeter struct {
	noop.Meter
	seen      *observation
	connected *int64
}

func (m testMeter) Int64Counter(name string, _ ...metric.Int64CounterOption) (metric.Int64Counter, error) {
	return testCounter{name: strings.TrimPrefix(name, "postrider_inbox_"), seen: m.seen}, nil
}

func (m testMeter) Int64Gauge(string, ...metric.Int64GaugeOption) (metric.Int64Gauge, error) {
	return testGauge{value: m.connected}, nil
}

type testCounter struct {
	noop.Int64Counter
	name string
	seen *observation
}

func (c testCounter) Add(_ context.Context, amount int64, _ ...metric.AddOption) {
	for range amount {
		c.seen.Metrics = append(c.seen.Metrics, c.name)
	}
}

type testGauge struct {
	noop.Int64Gauge
	value *int64
}

func (g testGauge) Record(_ context.Context, value int64, _ ...metric.RecordOption) { *g.value = value }

func TestTheOutageOfAnotherMessageExplainsALostConnection(t *testing.T) {
	var p policy
	var h history
	last := p.next(step{}, &h, result{kind: kindLost})
	p.next(step{}, &history{}, result{kind: kindOutage})
	if next := p.next(last, &h, result{kind: kindLost}); next.action != actionWait {
		t.Error("the policy blames the handler")
	}
}
