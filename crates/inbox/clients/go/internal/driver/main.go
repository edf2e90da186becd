// The consumer that the conformance suite runs. tests/clients/loops.rs describes its behaviour. It is a module of
// its own, so that the library does not depend on the OpenTelemetry SDK.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/signal"
	"reflect"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"

	"postrider/inbox"
)

func handle(ctx context.Context, m inbox.Delivery, tx pgx.Tx) error {
	write := func() error {
		_, err := tx.Exec(ctx, "select handle($1, $2, $3, $4, $5)", m.ID, m.Type, m.Headers["tenant"], m.Body, m.CorrelationID)
		return err
	}
	if m.Type == "echo" {
		fmt.Printf("seen %s exchange=%s routing_key=%s %#v %s\n", m.ID, m.Exchange, m.RoutingKey, m, headerTypes(m.Headers))
		defer func() {
			clear(m.Headers)
			clear(m.Body)
		}()
	}
	if m.Type == "late" {
		time.AfterFunc(50*time.Millisecond, func() {
			_ = write()
			fmt.Println("late", m.ID)
		})
		return errors.New("one step failed")
	}
	if m.Type == "restart" {
		_, _ = tx.Exec(ctx, "rollback")
		return write()
	}
	if err := write(); err != nil {
		return err
	}
	switch m.Type {
	case "poison":
		return fmt.Errorf("%w: unknown product", inbox.ErrPoison)
	case "panic":
		panic("not storable: \x00 \xff")
	case "swallow":
		_, _ = tx.Exec(ctx, "select 1 / 0")
	case "rollback":
		_ = tx.Rollback(ctx)
	case "commit":
		_ = tx.Commit(ctx)
		return errors.New("the second half failed")
	case "crash":
		os.Exit(1)
	case "query":
		for statement := range strings.SplitSeq(string(m.Body), "\n") {
			if _, err := tx.Exec(ctx, statement); err != nil {
				return err
			}
		}
	case "call":
		service := must(net.Dial("tcp", "127.0.0.1:"+string(m.Body)))
		_, err := io.ReadAll(service)
		return errors.Join(err, service.Close())
	case "busy":
		time.Sleep(time.Duration(must(strconv.Atoi(string(m.Body)))) * time.Millisecond)
	case "sleep":
		select {
		case <-time.After(time.Duration(must(strconv.Atoi(string(m.Body)))) * time.Millisecond):
		case <-ctx.Done():
			return errors.New("gave up")
		}
	}
	return nil
}

// headerTypes shows the types of nested values, which %#v omits for numbers.
func headerTypes(value any) any {
	switch nested := reflect.ValueOf(value); nested.Kind() {
	case reflect.Map:
		types := map[string]any{}
		for name, item := range nested.Seq2() {
			types[strconv.Quote(name.String())] = headerTypes(item.Interface())
		}
		return types
	case reflect.Slice:
		var types []any
		for _, item := range nested.Seq2() {
			types = append(types, headerTypes(item.Interface()))
		}
		return types
	}
	return fmt.Sprintf("%T", value)
}

func serveMetrics(port string) {
	otel.SetMeterProvider(metric.NewMeterProvider(metric.WithReader(must(prometheus.New()))))
	listener := must(net.Listen("tcp", "127.0.0.1:"+port))
	go func() { check(http.Serve(listener, promhttp.Handler())) }()
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if len(os.Args) > 1 && os.Args[1] == "handwritten" {
		handwritten(ctx)
		fmt.Println("driver stopped")
		return
	}
	if port := os.Getenv("METRICS_PORT"); port != "" {
		serveMetrics(port)
	}
	check(reportWorker.ConsumeWith(ctx, handle, startOptions()))
	fmt.Println("driver stopped")
}
