using System.Data.Common;

namespace Postrider;

internal static class Sql
{
    // Pgpool-II could otherwise send a query to a standby, even inside a transaction.
    private const string OnPrimary = "/*NO LOAD BALANCE*/ ";

    /// <summary>Runs a query with positional parameters, which Npgsql supports from version 6.</summary>
    internal static async Task<object?> ScalarAsync(
        DbTransaction transaction, string sql, object?[] values, CancellationToken cancellation)
    {
        using var command = ConnectionOf(transaction).CreateCommand();
        command.Transaction = transaction;
        command.CommandText = OnPrimary + sql;
        foreach (var value in values)
        {
            var parameter = command.CreateParameter();
            parameter.Value = value ?? DBNull.Value;
            command.Parameters.Add(parameter);
        }
        return await command.ExecuteScalarAsync(cancellation).ConfigureAwait(false);
    }

    /// <summary>Refuses a transaction that has ended, because a statement on its connection would commit by itself.</summary>
    internal static DbConnection ConnectionOf(DbTransaction transaction)
    {
        const string Ended = "The transaction has ended.";
        ArgumentNullException.ThrowIfNull(transaction);
        DbConnection? connection;
        try
        {
            // Npgsql 8 and 9 keep Connection set after a commit or a rollback, but this property throws then. Both
            // throw ObjectDisposedException after Dispose and when the connection is broken.
            _ = transaction.IsolationLevel;
            connection = transaction.Connection;
        }
        catch (InvalidOperationException error)
        {
            throw new InvalidOperationException(Ended, error);
        }
        return connection ?? throw new InvalidOperationException(Ended);
    }
}
