using System.Data.Common;
using System.Diagnostics.CodeAnalysis;
using System.Security.Cryptography;
using System.Text;

namespace Postrider;

/// <summary>A consumer's inbox. Above READ COMMITTED, repeat the transaction after SQLSTATE 40001.</summary>
/// <param name="consumer">The name under which handled messages are recorded.</param>
/// <param name="source">Separates senders whose message ids could collide.</param>
public sealed class Inbox(string consumer, string source = "")
{
    // A call that selects from this is allowed at every isolation level.
    private const string AnyIsolation = "set_config('postrider.any_isolation', 'on', true)";

    /// <summary>
    /// Returns whether the inbox accepts a message id: 1 to 255 bytes of valid text, without a NUL. A message with any
    /// other id can be neither claimed nor counted as failed, so park it.
    /// </summary>
    public static bool IsValidMessageId([NotNullWhen(true)] string? messageId) =>
        messageId is not null && Encoding.UTF8.GetByteCount(messageId) is >= 1 and <= 255
        && Storable(messageId) == messageId;

    /// <summary>Claims a message. Call this first in the transaction that handles it.</summary>
    /// <returns>False if the message was already handled.</returns>
    /// <exception cref="MismatchException">The message must not be acknowledged.</exception>
    public async Task<bool> ClaimAsync(
        DbTransaction transaction, string messageId, ReadOnlyMemory<byte> body, CancellationToken cancellation = default)
    {
        const string Claim =
            "select postrider.inbox_claim($1, $2, source => $3, content_sha256 => $4) from " + AnyIsolation;
        object[] values = [consumer, messageId, source, SHA256.HashData(body.Span)];
        return await Sql.ScalarAsync(transaction, Claim, values, cancellation).ConfigureAwait(false) switch
        {
            "process" => true,
            "duplicate" => false,
            "mismatch" => throw new MismatchException(messageId),
            var other => throw new InvalidOperationException($"Unexpected inbox verdict: {other}"),
        };
    }

    /// <summary>
    /// Commits, and throws unless PostgreSQL confirms that. After an ignored SQL error, a plain commit would silently
    /// roll back.
    /// </summary>
    public static Task CommitAsync(DbTransaction transaction, CancellationToken cancellation = default) =>
        Proof.CommitAsync(transaction, token => transaction.CommitAsync(token), cancellation);

    /// <summary>
    /// Lets the transaction's owner commit it, such as a context of Entity Framework with its interceptors, and throws
    /// unless PostgreSQL confirms that. The connection must stay open after the commit.
    /// </summary>
    public static Task CommitAsync(
        DbTransaction transaction, Func<CancellationToken, Task> commit, CancellationToken cancellation = default) =>
        Proof.CommitAsync(transaction, commit, cancellation);

    /// <summary>
    /// Counts a failed attempt, and stores the error's type and message. Call this in a new transaction after the
    /// rollback, and commit.
    /// </summary>
    /// <returns>The number of failed attempts, or null if the message has been completed.</returns>
    public async Task<int?> RecordFailureAsync(
        DbTransaction transaction, string messageId, Exception error, CancellationToken cancellation = default)
    {
        const string Record =
            "select (postrider.inbox_record_failure($1, $2, $3, source => $4)).attempts from " + AnyIsolation;
        object[] values = [consumer, messageId, Storable($"{error.GetType()}: {MessageOf(error)}"), source];
        return await Sql.ScalarAsync(transaction, Record, values, cancellation).ConfigureAwait(false) as int?;
    }

    // After the server's primary message, Npgsql can add lines with the failing row. A wrapper may quote those.
    private static string MessageOf(Exception error) =>
        error.GetBaseException() is DbException { SqlState: not null } ? error.Message.Split('\r', '\n')[0] : error.Message;

    // PostgreSQL stores neither NULs nor lone surrogates. Encoding to UTF-8 replaces the latter.
    private static string Storable(string text) => Encoding.UTF8.GetString(Encoding.UTF8.GetBytes(text)).Replace('\0', ' ');
}

/// <summary>A message with the same id and a different body was handled before. Dead-letter this one.</summary>
public sealed class MismatchException(string messageId)
    : Exception($"A message with the id {messageId} and a different body was already handled.");
