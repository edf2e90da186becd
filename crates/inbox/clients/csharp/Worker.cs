// Example handler: counts each message once, however often it is delivered. Pass it an NpgsqlDataSource.
//
// The consumer loop is yours. After an exception, call `Failed`, pause and call `Attempt` again. Once `Failed` returns
// your limit, publish the message to the parking queue (mandatory, with a confirm), and only then acknowledge it.

using System.Data;
using System.Data.Common;
using Postrider;

public sealed class Worker(DbDataSource database)
{
    static readonly Inbox Inbox = new("report-worker");

    static async Task Work(DbConnection connection, byte[] body)
    {
        await using var update = connection.CreateCommand();
        update.CommandText = "update report set counter = counter + 1 where id = 'daily'";
        await update.ExecuteNonQueryAsync();
    }

    /// Acknowledge "process" and "duplicate". Park "mismatch" and "invalid".
    public async Task<string> Attempt(string? messageId, byte[] body)
    {
        if (!Inbox.IsValidMessageId(messageId)) return "invalid";
        await using var connection = await database.OpenConnectionAsync();
        await using var transaction = await connection.BeginTransactionAsync(IsolationLevel.ReadCommitted);
        try
        {
            if (!await Inbox.ClaimAsync(transaction, messageId, body)) return "duplicate";
        }
        catch (MismatchException)
        {
            return "mismatch";
        }
        catch (DbException error) when (error.SqlState == "22P05")
        {
            return "invalid"; // The database's encoding lacks a character of the id.
        }
        await Work(connection, body);
        await Inbox.CommitAsync(transaction);
        return "process";
    }

    /// Returns how often the message has failed, or null if it has been completed. Throws during an outage.
    public async Task<int?> Failed(string messageId, Exception error)
    {
        await using var connection = await database.OpenConnectionAsync();
        await using var transaction = await connection.BeginTransactionAsync(IsolationLevel.ReadCommitted);
        var attempts = await Inbox.RecordFailureAsync(transaction, messageId, error);
        await Inbox.CommitAsync(transaction);
        return attempts;
    }
}
