// Needs DATABASE_URL: a fresh database with the outbox, the inbox and the table `report`.

using System.Data;
using System.Data.Common;
using System.Diagnostics;
using System.Text.Json.Nodes;
using Postrider;
using Postrider.Tests;

using var source = new LibpqDataSource();
using var db = (Connection)source.OpenConnection();

// Emit accepts any aggregate id that has a text of its own, and joins the caller's transaction.
var transaction = db.BeginTransaction();
foreach (var aggregateId in new object[] { "o-1", 42, 43L, Guid.NewGuid(), new OrderId(7), (1, "a"), "System.String", "o-2".AsMemory() })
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

// An id without a text of its own, and headers that the relay would quarantine, are refused.
var placed = new OutboxEvent("order", 42, "placed", "{}");
object[] nameless = [new object(), new PlainId(), new byte[] { 1 }, new List<int>(), new ReadOnlyMemory<byte>([1])];
foreach (var id in nameless)
{
    const string Advice = "Pass a string";
    await Refused<ArgumentException>(Advice, () => Outbox.EmitAsync(transaction, placed with { AggregateId = id }));
    await Refused<ArgumentException>(Advice, () => Outbox.ScheduleAsync(transaction, placed with { AggregateId = id }, tomorrow));
    await Refused<ArgumentException>(Advice, () => Outbox.CancelTimerAsync(transaction, "order", id, "idle"));
}
string[] quarantined =
[
    """{"CC": "x"}""", """{"BCC": null}""", "[]", "{",
    $$"""{"{{new string('é', 128)}}": 1}""", $$"""{"a": "{{new string('x', 1 << 20)}}"}""",
];
foreach (var headers in quarantined)
{
    await Refused<ArgumentException>("header", () => Outbox.EmitAsync(transaction, placed with { HeadersJson = headers }));
}
await Outbox.EmitAsync(transaction, placed with { HeadersJson = """{"a": null, "b": 1.5, "postrider_dropped": []}""" });

// Nested headers are a warning, because the relay can be configured to drop them.
using var warnings = new StringWriter();
Trace.Listeners.Add(new TextWriterTraceListener(warnings));
await Outbox.EmitAsync(transaction, placed with { HeadersJson = """{"a": {}, "CC": [], "postrider_dropped": []}""" });
Equal(2, warnings.ToString().Split("is nested").Length - 1);
transaction.Rollback();
Equal("0", db.Execute("select count(*) from postrider.outbox"));

// A transaction that has ended is refused, however it ended.
var inbox = new Inbox("report-worker");
Action<DbTransaction>[] endings = [t => t.Rollback(), t => t.Commit(), t => t.Dispose(), _ => db.Execute("rollback")];
foreach (var end in endings)
{
    transaction = db.BeginTransaction();
    end(transaction);
    Func<Task>[] calls =
    [
        () => inbox.ClaimAsync(transaction, "E-1", new byte[] { 1 }),
        () => inbox.RecordFailureAsync(transaction, "E-1", new IOException()),
        () => Inbox.CommitAsync(transaction),
        () => Outbox.EmitAsync(transaction, placed),
        () => Outbox.ScheduleAsync(transaction, placed, tomorrow),
        () => Outbox.CancelAsync(transaction, reminder),
        () => Outbox.CancelTimerAsync(transaction, "cart", 42, "idle"),
    ];
    foreach (var call in calls) await Refused<InvalidOperationException>("The transaction has ended", call);
}

// A claim is one statement, at any isolation level.
using (transaction = db.BeginTransaction(IsolationLevel.Serializable))
{
    var before = db.Statements;
    Equal(true, await inbox.ClaimAsync(transaction, "E-1", new byte[] { 1 }));
    Equal(before + 1, db.Statements);
}

// Failures are counted whatever their text, and a message is handled once.
var worker = new Worker(source);
Equal(1, await worker.Failed("E-1", new IOException("\0 \udcff")));
Equal("System.IO.IOException:   \ufffd", db.Execute("select last_error from postrider.inbox"));
Equal(2, await worker.Failed("E-1", new ServerException("23514: not allowed\n\nDETAIL: Failing row contains (1).", "23514")));
Equal($"{typeof(ServerException)}: 23514: not allowed", db.Execute("select last_error from postrider.inbox"));
Equal("process", await worker.Attempt("E-1", [1]));
Equal("duplicate", await worker.Attempt("E-1", [1]));
Equal("mismatch", await worker.Attempt("E-1", [2]));
Equal(null, await worker.Failed("E-1", new IOException("late")));
Equal("1", db.Execute("select counter from report"));

// A message whose id the inbox cannot store is to be parked.
foreach (var id in new[] { null, "", new string('é', 128), "a\0", "\udcff" }) Equal("invalid", await worker.Attempt(id, [1]));
Equal("process", await worker.Attempt(new string('x', 255), [1]));

// A swallowed SQL error fails the commit.
transaction = db.BeginTransaction();
await Fails(Task.Run(() => db.Execute("select 1 / 0")));
await Fails(Inbox.CommitAsync(transaction));
transaction.Rollback();

// So does anything that spoils the transaction at the last moment, as a wrapper around it could.
foreach (var spoiler in JsonNode.Parse(File.ReadAllText("../../../tests/commits.json"))!["spoilers"]!.AsArray())
{
    transaction = db.BeginTransaction();
    db.BeforeCommit = () =>
    {
        foreach (var statement in spoiler!["statements"]!.AsArray()) Task.WaitAny(Task.Run(() => db.Execute($"{statement}")));
    };
    var error = (await Task.WhenAny(Inbox.CommitAsync(transaction))).Exception?.InnerException;
    Equal(true, error?.Message.Contains("instead of committing", StringComparison.Ordinal));
}

// The transaction's owner can commit it, and its work before the commit is kept. The commit is still proven.
db.BeforeCommit = null;
transaction = db.BeginTransaction();
await Inbox.CommitAsync(transaction, async cancellation =>
{
    await Outbox.EmitAsync(transaction, placed with { EventType = "intercepted" }, cancellation);
    await transaction.CommitAsync(cancellation);
});
Equal("1", db.Execute("select count(*) from postrider.outbox where event_type = 'intercepted'"));
transaction = db.BeginTransaction();
var undone = (await Task.WhenAny(Inbox.CommitAsync(transaction, transaction.RollbackAsync))).Exception?.InnerException;
Equal(true, undone?.Message.Contains("instead of committing", StringComparison.Ordinal));

// Expects an exception before any statement is sent.
async Task Refused<T>(string text, Func<Task> call) where T : Exception
{
    var before = db.Statements;
    try
    {
        await call();
    }
    catch (T error) when (error.Message.Contains(text, StringComparison.Ordinal))
    {
        Equal(before, db.Statements);
        return;
    }
    throw new InvalidOperationException($"the call was not refused with \"{text}\"");
}

static void Equal(object? expected, object? actual)
{
    if (!Equals(expected, actual)) throw new InvalidOperationException($"expected {expected}, got {actual}");
}

static async Task Fails(Task task) =>
    Equal(typeof(ServerException), (await Task.WhenAny(task)).Exception?.InnerException?.GetType());

sealed record OrderId(int Value);

sealed class PlainId;
