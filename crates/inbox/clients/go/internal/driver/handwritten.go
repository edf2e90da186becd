package main

import (
	"context"
	"fmt"
	"os"

	"github.com/jackc/pgx/v5"
	amqp "github.com/rabbitmq/amqp091-go"
)

// handwritten is the baseline for the cost of a message: the least that a consumer needs to apply each message once.
// It does not retry, reconnect or group its acknowledgements. Like the library, it prepares no statements.
func handwritten(ctx context.Context) {
	config := must(pgx.ParseConfig(os.Getenv("DATABASE_URL")))
	config.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	db := must(pgx.ConnectConfig(ctx, config))
	broker := must(amqp.Dial(os.Getenv("AMQP_URL")))
	defer broker.Close()
	channel := must(broker.Channel())
	check(channel.Qos(32, 0, false))
	deliveries := must(channel.ConsumeWithContext(ctx, os.Getenv("QUEUE"), "", false, false, false, false, nil))
	fmt.Println("status ready")
	ctx = context.WithoutCancel(ctx)
	for d := range deliveries {
		tx := must(db.Begin(ctx))
		if must(tx.Exec(ctx, "insert into handwritten_inbox values ($1) on conflict do nothing", d.MessageId)).RowsAffected() == 1 {
			must(tx.Exec(ctx, "select handle($1, $2, $3, $4, $5)", d.MessageId, d.Type, d.Headers["tenant"], d.Body, d.CorrelationId))
		}
		check(tx.Commit(ctx))
		check(d.Ack(false))
	}
}
