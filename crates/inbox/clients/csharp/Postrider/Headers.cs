using System.Diagnostics;
using System.Text;
using System.Text.Json;

namespace Postrider;

internal static class Headers
{
    // The relay quarantines an event whose headers are larger, whatever the broker allows.
    private const int MaxBytes = 1 << 20;

    // The relay drops headers with these names or with the prefix postrider_, whatever their value.
    private static readonly string[] Reserved =
    [
        "aggregate_type", "aggregate_id", "aggregate_seq", "causation_id", "event_version", "occurred_at",
        "payload_null", "traceparent",
    ];

    /// <summary>Throws if no configuration of the relay accepts these headers, and warns about nested ones.</summary>
    internal static void Check(string? json)
    {
        Dictionary<string, JsonElement> headers = [];
        try
        {
            using var document = JsonDocument.Parse(json ?? "null");
            if (document.RootElement.ValueKind == JsonValueKind.Null) return;
            // As in PostgreSQL, the last of several values with one name counts.
            foreach (var member in document.RootElement.EnumerateObject()) headers[member.Name] = member.Value;
            var size = headers.Sum(header => CheckedSize(header.Key, header.Value));
            if (size > MaxBytes)
            {
                throw new ArgumentException(
                    $"The headers have {size} bytes, but the limit is 1 MiB. Move the data to the payload.");
            }
        }
        catch (Exception error) when (error is JsonException or InvalidOperationException)
        {
            throw new ArgumentException("The headers must be a JSON object of strings, numbers and booleans.", error);
        }
    }

    private static long CheckedSize(string name, JsonElement value)
    {
        var isReserved = Reserved.Contains(name) || name.StartsWith("postrider_", StringComparison.Ordinal);
        // With message.flat_headers, the relay drops nested values before it checks the rest.
        if (value.ValueKind is JsonValueKind.Object or JsonValueKind.Array)
        {
            if (isReserved) return 0;
            Trace.TraceWarning(
                $"The header \"{name}\" is nested, so the relay quarantines the event unless message.flat_headers is "
                + "set. Pass a string, a number or a boolean, or move the value to the payload.");
            return 0;
        }
        var size = Encoding.UTF8.GetByteCount(name);
        if (size > 255) throw new ArgumentException($"A header's name has {size} bytes, but AMQP allows only 255.");
        if (name is "CC" or "BCC")
        {
            throw new ArgumentException(
                $"The header {name} would make RabbitMQ route copies of the message. Use another name.");
        }
        if (isReserved) return 0;
        return value.ValueKind == JsonValueKind.String ? size + Encoding.UTF8.GetByteCount(value.GetString()!) : size;
    }
}
