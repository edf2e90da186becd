using System.Data.Common;
using System.Diagnostics;
using System.Globalization;

namespace Postrider;

/// <summary>Writes events that the Postrider relay publishes after they are committed.</summary>
public static class Outbox
{
    // Every value is sent as text and cast in SQL, so the provider's type mapping does not matter.
    // The default id is the expression of postrider.uuidv7, which the schemas of releases before 0.4 lack.
    private const string Columns = """
        $1::text, $2::text, $3::text, $4::json,
            id => coalesce($5::uuid, (lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0')
                || '7' || substr(gen_random_uuid()::text, 16))::uuid),
            event_version => $6::integer, headers => $7::jsonb,
            occurred_at => coalesce($8::timestamptz, now()), aggregate_seq => $9::bigint,
            correlation_id => $10::text, causation_id => $11::text, traceparent => $12::text,
            routing_key => $13::text, exchange => $14::text, content_type => $15::text
        """;

    /// <summary>Writes an event in the caller's transaction and returns its id.</summary>
    public static Task<Guid> EmitAsync(
        DbTransaction transaction, OutboxEvent row, CancellationToken cancellation = default) =>
        WriteAsync(transaction, row, null, cancellation);

    /// <summary>
    /// Sets a timer in the caller's transaction, replacing its pending event, and returns the new event's id. The name
    /// identifies the timer within its aggregate, and defaults to the event type.
    /// </summary>
    public static Task<Guid> ScheduleAsync(
        DbTransaction transaction, OutboxEvent row, DateTimeOffset dueAt, string? name = null,
        CancellationToken cancellation = default) =>
        WriteAsync(transaction, row with { DueAt = dueAt }, name ?? row.EventType, cancellation);

    private static async Task<Guid> WriteAsync(
        DbTransaction transaction, OutboxEvent row, string? timer, CancellationToken cancellation)
    {
        Headers.Check(row.HeadersJson);
        var trace = Activity.Current is { IdFormat: ActivityIdFormat.W3C } activity ? activity.Id : null;
        object?[] values =
        [
            row.AggregateType, AggregateText(row.AggregateId), row.EventType, row.PayloadJson, Text(row.Id),
            Text(row.EventVersion), row.HeadersJson, row.OccurredAt?.ToString("O"), Text(row.AggregateSeq),
            row.CorrelationId, row.CausationId, row.Traceparent ?? trace, row.RoutingKey, row.Exchange,
            row.ContentType,
        ];
        var sql = (timer is null ? "select postrider.emit(" : "select postrider.schedule(") + Columns;
        // Older schemas do not have this argument.
        if (row.DueAt is { } dueAt)
        {
            sql += ", due_at => $16::timestamptz";
            values = [.. values, dueAt.ToString("O")];
        }
        if (timer is not null)
        {
            sql += ", name => $17::text";
            values = [.. values, timer];
        }
        var id = await Sql.ScalarAsync(transaction, sql + ")::text", values, cancellation).ConfigureAwait(false);
        return Guid.Parse((string)id!);
    }

    /// <summary>
    /// Cancels a scheduled event in the caller's transaction. An unknown or delivered event is ignored.
    /// </summary>
    public static Task CancelAsync(DbTransaction transaction, Guid id, CancellationToken cancellation = default) =>
        Sql.ScalarAsync(transaction, "select postrider.cancel($1::text)::text", [Text(id)], cancellation);

    /// <summary>Cancels the pending event of a timer, if there is one, in the caller's transaction.</summary>
    public static Task CancelTimerAsync(
        DbTransaction transaction, string aggregateType, object aggregateId, string name,
        CancellationToken cancellation = default) =>
        Sql.ScalarAsync(transaction, "select postrider.cancel($1::text, $2::text, $3::text)::text",
            [aggregateType, AggregateText(aggregateId), name], cancellation);

    /// <summary>Refuses an id whose text is only the name of its type, because all such ids would be one aggregate.</summary>
    private static string? AggregateText(object? id)
    {
        var text = Text(id);
        if (id is null or IConvertible) return text;
        var type = id.GetType();
        // A Memory<T> prints its type and its length, unless it has characters.
        var isMemory = id is not (Memory<char> or ReadOnlyMemory<char>) && type.IsGenericType
            && type.GetGenericTypeDefinition() is var generic
            && (generic == typeof(Memory<>) || generic == typeof(ReadOnlyMemory<>));
        if (!isMemory && text != type.ToString()) return text;
        throw new ArgumentException(
            $"An aggregate id of the type {type} has no text of its own. Pass a string, a Guid, a number, or an object "
            + "that overrides ToString. For bytes, pass Convert.ToHexString(bytes).");
    }

    private static string? Text(object? value) =>
        value is null ? null : Convert.ToString(value, CultureInfo.InvariantCulture);
}

/// <summary>
/// A row of <c>postrider.outbox</c>. The aggregate id can be a string, a Guid, a number, or an object that overrides
/// <c>ToString</c>.
/// </summary>
public sealed record OutboxEvent(
    string AggregateType,
    object AggregateId,
    string EventType,
    string? PayloadJson,
    Guid? Id = null,
    int EventVersion = 1,
    string? HeadersJson = null,
    DateTimeOffset? OccurredAt = null,
    long? AggregateSeq = null,
    string? CorrelationId = null,
    string? CausationId = null,
    string? Traceparent = null,
    string? RoutingKey = null,
    string? Exchange = null,
    string? ContentType = null)
{
    /// <summary>The event is not sent before this time.</summary>
    public DateTimeOffset? DueAt { get; init; }
}
