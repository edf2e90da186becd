package inbox

import (
	"context"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/metric/noop"
)

// metrics are the instruments of one consumer. A Prometheus exporter adds the suffixes _total and _seconds.
type metrics struct {
	handled, duplicates, mismatches, early, stale, retries, uniqueViolations, deferred, stopped counter

	meter      metric.Meter
	labels     metric.MeasurementOption
	inProgress metric.Int64UpDownCounter
	handler    metric.Float64Histogram
}

// counter adds one to an OpenTelemetry counter.
type counter func()

func newMetrics(consumer, queue string) *metrics {
	ctx, meter := context.Background(), otel.Meter("postrider")
	labels := metric.WithAttributeSet(attribute.NewSet(attribute.String("consumer", consumer), attribute.String("queue", queue)))
	newCounter := func(name, description string) counter {
		instrument, err := meter.Int64Counter("postrider_inbox_"+name, metric.WithDescription(description))
		instrument = orNoop[metric.Int64Counter](instrument, err, noop.Int64Counter{})
		options := []metric.AddOption{labels}
		instrument.Add(ctx, 0, options...) // Prometheus sees an increase only in a series that already exists.
		return func() { instrument.Add(ctx, 1, options...) }
	}
	m := &metrics{
		handled:          newCounter("handled", "Messages whose work was committed."),
		duplicates:       newCounter("duplicates", "Deliveries of messages that were already handled."),
		mismatches:       newCounter("mismatches", "Deliveries of a handled id with different content."),
		early:            newCounter("early", "Claims that came before a predecessor."),
		stale:            newCounter("stale", "Deliveries whose sequence number was already passed."),
		retries:          newCounter("retries", "Failures that are followed by another attempt."),
		uniqueViolations: newCounter("unique_violations", "Handler failures on a unique constraint."),
		deferred:         newCounter("deferred", "Messages stored in the database."),
		stopped:          newCounter("stopped", "Deferred messages that stopped to wait for an operator."),
		meter:            meter,
		labels:           labels,
	}
	inProgress, err := meter.Int64UpDownCounter("postrider_inbox_in_progress", metric.WithDescription("Messages being handled now."))
	m.inProgress = orNoop[metric.Int64UpDownCounter](inProgress, err, noop.Int64UpDownCounter{})
	m.inProgress.Add(ctx, 0, labels)
	handler, err := meter.Float64Histogram("postrider_inbox_handler", metric.WithUnit("s"),
		metric.WithDescription("Handler duration, whether it succeeded or failed."),
		metric.WithExplicitBucketBoundaries(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1, 2.5, 5, 7.5, 10))
	m.handler = orNoop[metric.Float64Histogram](handler, err, noop.Float64Histogram{})
	return m
}

// connected returns a function that sets the gauge of a consumer loop.
func (m *metrics) connected() func(Status) {
	gauge, err := m.meter.Int64Gauge("postrider_inbox_connected",
		metric.WithDescription("1 while consuming, 0 while waiting for the broker or the database."))
	gauge = orNoop[metric.Int64Gauge](gauge, err, noop.Int64Gauge{})
	return func(status Status) {
		var value int64
		if status.Ready || status.Reason == ReasonFull || status.Reason == ReasonStuck {
			value = 1
		}
		gauge.Record(context.Background(), value, m.labels)
	}
}

// startHandler returns a function to call when the handler has returned.
func (m *metrics) startHandler(ctx context.Context) (end func()) {
	started := time.Now()
	m.inProgress.Add(ctx, 1, m.labels)
	return func() {
		m.inProgress.Add(ctx, -1, m.labels)
		m.handler.Record(ctx, time.Since(started).Seconds(), m.labels)
	}
}

// orNoop keeps a fault of the metrics from stopping the consumer.
func orNoop[I any](instrument I, err error, fallback I) I {
	if err != nil {
		otel.Handle(err)
		return fallback
	}
	return instrument
}
