package main

import (
	"context"
	"os"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	amqp "github.com/rabbitmq/amqp091-go"
)

const (
	prefetch             = 64
	acknowledgementDelay = 200 * time.Millisecond
)

// handwritten is the baseline for the cost of a message: the fastest consumer that applies each message once, in a
// transaction of its own. It prepares its statements and groups its acknowledgements, and neither retries nor reconnects.
func handwritten(ctx context.Context) {
	db := must(pgx.Connect(ctx, os.Getenv("DATABASE_URL")))
	broker := must(amqp.Dial(os.Getenv("AMQP_URL")))
	defer broker.Close()
	channel := must(broker.Channel())
	check(channel.Qos(prefetch, 0, false))
	deliveries := must(channel.Consume(os.Getenv("QUEUE"), "", false, false, false, false, nil))
	var committed, acknowledged uint64
	acknowledge := func() {
		if committed > acknowledged {
			check(channel.Ack(committed, true))
			acknowledged = committed
		}
	}
	defer acknowledge()
	for timer := time.Tick(acknowledgementDelay); ; {
		select {
		case <-ctx.Done():
			return
		case <-timer:
			acknowledge()
		case d, open := <-deliveries:
			if !open {
				panic("the broker has closed the channel")
			}
			applyOnce(db, d)
			if committed = d.DeliveryTag; committed-acknowledged >= prefetch/2 {
				acknowledge()
			}
		}
	}
}

func applyOnce(db *pgx.Conn, d amqp.Delivery) {
	ctx := context.Background() // pgx need not watch a context that cannot end.
	var isNew bool
	var opening pgx.Batch
	opening.Queue("begin")
	opening.Queue("insert into handwritten_inbox values ($1) on conflict do nothing", d.MessageId).Exec(func(tag pgconn.CommandTag) error {
		isNew = tag.RowsAffected() == 1
		return nil
	})
	check(db.SendBatch(ctx, &opening).Close())
	if isNew {
		must(db.Exec(ctx, "select handle($1, $2, $3, $4, $5)", d.MessageId, d.Type, d.Headers["tenant"], d.Body, d.CorrelationId))
	}
	must(db.Exec(ctx, "commit"))
}
