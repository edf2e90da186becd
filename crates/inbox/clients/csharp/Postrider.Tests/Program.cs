// Needs DATABASE_URL: a fresh database with the outbox, the inbox and the table `report`.

using System.Data;
using System.Diagnostics;
using Postrider;
using Postrider.Tests;

using var source = new LibpqDataSource();
using var db = (Connection)source.OpenConnection();

// Emit accepts any kind of aggregate id and joins the caller's transaction.
var transaction = db.BeginTransaction();
foreach (var aggregateId in new object[] { "o-1", 42, 43L, Guid.NewGuid() })
{
    var id = await Outbox.EmitAsync(transaction, new("order", aggregateId, "placed", "[5]",
        HeadersJson: """{"tenant": "acme"}""", AggregateSeq: 7, OccurredAt: DateTimeOffset.Now));
    const string Row = "concat_ws(' ', aggregate_id, payload, headers ->> 'tenant', aggregate_seq)";
    Equal($"{aggregateId} [5] acme 7", db.Execute($"select {Row} from postrider.outbox where id = '{id}'"));
}
var reminder = await Outbox.EmitAsync(transaction,
    new("order", 42, "due", "{}") { DueAt = DateTimeOffset.FromUnixTimeSeconds(5_000_000_000) });
Equal("5000000000", db.Execute($"select extract(epoch from due_at)::bigint from postrider.outbox where id = '{reminder}'"));
await Outbox.CancelAsync(transaction, reminder);
var tomorrow = DateTimeOffset.Now.AddDays(1);
var first = await Outbox.ScheduleAsync(transaction, new("cart", 42, "idle", "{}"), tomorrow);
var second = await Outbox.ScheduleAsync(transaction, new("cart", 42, "other", "{}"), tomorrow, "idle");
const string Cancelled = "select string_agg(outbox_id, ' ' order by number) from postrider.cancellation";
Equal($"{reminder} {first}", db.Execute(Cancelled));
await Outbox.CancelTimerAsync(transaction, "cart", 42, "idle");
Equal($"{reminder} {first} {second}", db.Execute(Cancelled));
using (var activity = new Activity("request").Start())
{
    var traced = await Outbox.EmitAsync(transaction, new("order", 42, "traced", "{}"));
    Equal(activity.Id, db.Execute($"select traceparent from postrider.outbox where id = '{traced}'"));
}
transaction.Rollback();
Equal("0", db.Execute("select count(*) from postrider.outbox"));

// Failures are counted whatever their text, and a message is handled once.
var worker = new Worker(source);
Equal(1, await worker.Failed("E-1", new IOException("\0 \udcff")));
Equal("process", await worker.Attempt("E-1", [1]));
Equal("duplicate", await worker.Attempt("E-1", [1]));
Equal("mismatch", await worker.Attempt("E-1", [2]));
Equal(null, await worker.Failed("E-1", new IOException("late")));
Equal("1", db.Execute("select counter from report"));

// A swallowed SQL error fails the commit.
transaction = db.BeginTransaction();
await Fails(Task.Run(() => db.Execute("select 1 / 0")));
await Fails(Inbox.CommitAsync(transaction));

static void Equal(object? expected, object? actual)
{
    if (!Equals(expected, actual)) throw new InvalidOperationException($"expected {expected}, got {actual}");
}

static async Task Fails(Task task) =>
    Equal(typeof(DataException), (await Task.WhenAny(task)).Exception?.InnerException?.GetType());
