using System.Data.Common;

namespace Postrider;

internal static class Sql
{
    /// <summary>Runs a statement with positional parameters, which Npgsql supports from version 6.</summary>
    internal static async Task<object?> ScalarAsync(
        DbTransaction transaction, string sql, object?[] values, CancellationToken cancellation)
    {
        var connection = transaction.Connection ?? throw new InvalidOperationException("The transaction has ended.");
        using var command = connection.CreateCommand();
        command.Transaction = transaction;
        command.CommandText = sql;
        foreach (var value in values)
        {
            var parameter = command.CreateParameter();
            parameter.Value = value ?? DBNull.Value;
            command.Parameters.Add(parameter);
        }
        return await command.ExecuteScalarAsync(cancellation).ConfigureAwait(false);
    }
}
