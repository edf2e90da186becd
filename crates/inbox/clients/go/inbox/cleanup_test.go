package inbox_test

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/stdlib"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/metric"
	metricnoop "go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/trace"
	"go.opentelemetry.io/otel/trace/noop"

	"postrider/inbox"
)

// fault makes a step of the cleanup panic once after each call of a handler.
type fault struct {
	step  string
	armed atomic.Bool
}

func (f *fault) reach(step string) {
	if step == f.step && f.armed.Swap(false) {
		panic("the cleanup is broken")
	}
}

func (f *fault) TraceQueryStart(ctx context.Context, _ *pgx.Conn, query pgx.TraceQueryStartData) context.Context {
	if strings.Contains(query.SQL, "postrider_guard") {
		f.reach("examination")
	} else if query.SQL == "rollback" {
		f.reach("rollback")
	}
	return ctx
}

func (*fault) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}

type faultyTracers struct {
	noop.TracerProvider
	*fault
}

type faultyTracer struct {
	noop.Tracer
	*fault
}

type faultySpan struct {
	noop.Span
	*fault
}

func (f faultyTracers) Tracer(string, ...trace.TracerOption) trace.Tracer {
	return faultyTracer{fault: f.fault}
}

func (f faultyTracer) Start(ctx context.Context, _ string, _ ...trace.SpanStartOption) (context.Context, trace.Span) {
	return ctx, faultySpan{fault: f.fault}
}

func (f faultySpan) End(...trace.SpanEndOption) { f.reach("span") }

type faultyMeters struct {
	metricnoop.MeterProvider
	*fault
}

type faultyMeter struct {
	metricnoop.Meter
	*fault
}

type faultyHistogram struct {
	metricnoop.Float64Histogram
	*fault
}

func (f faultyMeters) Meter(string, ...metric.MeterOption) metric.Meter {
	return faultyMeter{fault: f.fault}
}

func (f faultyMeter) Float64Histogram(string, ...metric.Float64HistogramOption) (metric.Float64Histogram, error) {
	return faultyHistogram{fault: f.fault}, nil
}

func (f faultyHistogram) Record(context.Context, float64, ...metric.RecordOption) { f.reach("metrics") }

func TestAFaultOfTheCleanupKeepsTheHandlersError(t *testing.T) {
	var table struct {
		Cases []struct {
			Fault, Error, Reason string
			Calls                int
		}
	}
	equal(t, json.Unmarshal(must(os.ReadFile("../../../tests/cleanup.json")), &table), nil)
	equal(t, len(table.Cases) > 0, true)
	defer otel.SetTracerProvider(noop.NewTracerProvider())
	defer otel.SetMeterProvider(metricnoop.NewMeterProvider())
	failures := map[string]error{"ordinary": errors.New("a bad row"), "poison": fmt.Errorf("%w: a bad row", inbox.ErrPoison)}
	for _, c := range table.Cases {
		t.Run(c.Fault+"/"+c.Error, func(t *testing.T) {
			f, calls := &fault{step: c.Fault}, 0
			otel.SetTracerProvider(faultyTracers{fault: f})
			otel.SetMeterProvider(faultyMeters{fault: f})
			config := must(pgx.ParseConfig(url))
			config.Tracer = f
			db := stdlib.OpenDB(*config)
			defer func() { _ = db.Close() }()
			processor := processorIn(t, inbox.SQL(db), storing)
			verdict := must(processor.Process(ctx, numbered("a", 1), func(context.Context, inbox.Delivery, *sql.Tx) error {
				calls++
				f.armed.Store(true)
				return failures[c.Error]
			}))
			equal(t, verdict, inbox.Deferred)
			equal(t, calls, c.Calls)
			equal(t, f.armed.Load(), false)
			equal(t, text(t, "select reason from postrider.inbox_deferred where consumer = $1", t.Name()), c.Reason)
			contains(t, storedErrors(t), "a bad row")
			must(processor.Process(ctx, numbered("b", 1), doNothing))
			equal(t, completed(t), "b1")
		})
	}
}
